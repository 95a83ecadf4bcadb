import java.util.Arrays;
import java.util.Map;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringSerializer;

/** Takes a server, a topic and batches, each with values between semicolons. Prints each record's offset or error. */
public final class Batch {
  public static void main(String[] arguments) {
    Map<String, Object> settings = Map.of("bootstrap.servers", arguments[0], "linger.ms", 60_000);
    try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
      for (String batch : Arrays.copyOfRange(arguments, 2, arguments.length)) {
        for (String value : batch.split(";")) {
          producer.send(
              new ProducerRecord<>(arguments[1], value),
              (sent, error) -> System.out.println(error == null ? sent.offset() : error));
        }
        producer.flush();
      }
    }
  }
}
