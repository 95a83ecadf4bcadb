import java.nio.file.Files;
import java.nio.file.Path;
import java.util.Map;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.locks.LockSupport;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.ShareConsumer;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.springframework.kafka.core.DefaultShareConsumerFactory;
import org.springframework.kafka.listener.AcknowledgingShareConsumerAwareMessageListener;
import org.springframework.kafka.listener.ContainerProperties;
import org.springframework.kafka.listener.ShareKafkaMessageListenerContainer;
import org.springframework.kafka.support.ShareAcknowledgment;

/**
 * The worker of test_kafka_share.py with Spring Kafka. A listener sees one record at a time, so it handles the records
 * before a poison record, and none after it.
 */
public final class SpringWorker implements AcknowledgingShareConsumerAwareMessageListener<String, String> {
  private final CountDownLatch poisoned = new CountDownLatch(1);

  public static void main(String[] arguments) throws InterruptedException {
    Map<String, Object> settings = Map.of("bootstrap.servers", arguments[0]);
    var factory = new DefaultShareConsumerFactory<>(settings, StringDeserializer::new, StringDeserializer::new);
    while (true) {
      var worker = new SpringWorker();
      var properties = new ContainerProperties(arguments[2]);
      properties.setGroupId(arguments[1]);
      properties.setShareAckMode(ContainerProperties.ShareAckMode.MANUAL);
      properties.setMessageListener(worker);
      var container = new ShareKafkaMessageListenerContainer<String, String>(factory, properties);
      container.start();
      worker.poisoned.await();
      container.stop();
    }
  }

  @Override
  public void onShareRecord(
      ConsumerRecord<String, String> record, ShareAcknowledgment acknowledgment, ShareConsumer<?, ?> consumer) {
    if (poisoned.getCount() == 0) {
      return;
    }
    short deliveryCount = record.deliveryCount().orElseThrow();
    System.out.println(deliveryCount + " " + record.value());
    String[] words = record.value().split(" ", 2);
    while (words[0].equals("hold") && !Files.exists(Path.of(words[1]))) {
      LockSupport.parkNanos(20_000_000);
    }
    if (words[0].equals("poison")) {
      poisoned.countDown();
    } else if (words[0].equals("reject")) {
      acknowledgment.reject();
    } else if (words[0].equals("release") && deliveryCount == 1) {
      acknowledgment.release();
    } else {
      acknowledgment.acknowledge();
    }
  }
}
