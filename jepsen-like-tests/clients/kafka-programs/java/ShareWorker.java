import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.AcknowledgeType;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.clients.consumer.ShareConsumer;
import org.apache.kafka.common.serialization.StringDeserializer;

/** The worker of test_kafka_share.py with the Java client. */
public final class ShareWorker {
  public static void main(String[] arguments) throws InterruptedException {
    Map<String, Object> settings =
        Map.of("bootstrap.servers", arguments[0], "group.id", arguments[1], "share.acknowledgement.mode", "explicit");
    while (true) {
      try (var consumer = new KafkaShareConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
        consumer.subscribe(List.of(arguments[2]));
        workUntilPoisoned(consumer);
      }
    }
  }

  private static void workUntilPoisoned(ShareConsumer<String, String> consumer) throws InterruptedException {
    while (true) {
      var records = consumer.poll(Duration.ofSeconds(1));
      for (var record : records) {
        if (record.value().startsWith("poison")) {
          print(record);
          return;
        }
      }
      for (var record : records) {
        print(record);
        consumer.acknowledge(record, handle(record));
      }
      // A record whose acknowledgement fails is delivered again.
      consumer.commitSync().values().forEach(error -> error.ifPresent(System.err::println));
    }
  }

  private static AcknowledgeType handle(ConsumerRecord<String, String> record) throws InterruptedException {
    String[] words = record.value().split(" ", 2);
    while (words[0].equals("hold") && !Files.exists(Path.of(words[1]))) {
      Thread.sleep(20);
    }
    if (words[0].equals("release") && record.deliveryCount().orElseThrow() == 1) {
      return AcknowledgeType.RELEASE;
    }
    return words[0].equals("reject") ? AcknowledgeType.REJECT : AcknowledgeType.ACCEPT;
  }

  private static void print(ConsumerRecord<String, String> record) {
    System.out.println(record.deliveryCount().orElseThrow() + " " + record.value());
  }
}
