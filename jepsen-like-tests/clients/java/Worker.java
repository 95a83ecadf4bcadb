import com.google.api.core.ApiFutures;
import com.google.api.gax.core.NoCredentialsProvider;
import com.google.api.gax.grpc.GrpcTransportChannel;
import com.google.api.gax.rpc.FixedTransportChannelProvider;
import com.google.cloud.pubsub.v1.AckResponse;
import com.google.cloud.pubsub.v1.MessageReceiverWithAckResponse;
import com.google.cloud.pubsub.v1.Publisher;
import com.google.cloud.pubsub.v1.Subscriber;
import com.google.protobuf.ByteString;
import com.google.pubsub.v1.PubsubMessage;
import io.grpc.ManagedChannelBuilder;
import java.util.Scanner;

/** The worker of test_failover.py with Google's Java client, which doesn't read PUBSUB_EMULATOR_HOST by itself. */
public class Worker {
  public static void main(String[] names) throws Exception {
    var channel = ManagedChannelBuilder.forTarget(System.getenv("PUBSUB_EMULATOR_HOST"))
        .usePlaintext().maxInboundMessageSize(20 << 20).maxInboundMetadataSize(1 << 20).build();
    var transport = FixedTransportChannelProvider.create(GrpcTransportChannel.create(channel));
    var anonymous = NoCredentialsProvider.create();

    MessageReceiverWithAckResponse receiver = (message, reply) -> {
      var id = say("received", message.getMessageId());
      ApiFutures.transform(reply.ack(), outcome -> outcome == AckResponse.SUCCESSFUL ? say("acked", id) : id, Runnable::run);
    };
    Subscriber.newBuilder(names[1], receiver).setChannelProvider(transport).setCredentialsProvider(anonymous).build().startAsync();

    var publisher = Publisher.newBuilder(names[0]).setChannelProvider(transport).setCredentialsProvider(anonymous).build();
    for (var lines = new Scanner(System.in); lines.hasNextLine(); ) {
      var message = PubsubMessage.newBuilder().setData(ByteString.copyFromUtf8(lines.nextLine())).build();
      ApiFutures.transform(publisher.publish(message), id -> say("published", id), Runnable::run);
    }
  }

  private static String say(String event, String id) {
    System.out.println(event + " " + id);
    return id;
  }
}
