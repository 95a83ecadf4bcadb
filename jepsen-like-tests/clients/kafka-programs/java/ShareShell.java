import java.time.Duration;
import java.time.Instant;
import java.util.HashMap;
import java.util.List;
import java.util.Locale;
import java.util.Map;
import java.util.Optional;
import java.util.Scanner;
import java.util.StringJoiner;
import java.util.stream.Collectors;
import org.apache.kafka.clients.consumer.AcknowledgeType;
import org.apache.kafka.clients.consumer.ConsumerRecord;
import org.apache.kafka.clients.consumer.ConsumerRecords;
import org.apache.kafka.clients.consumer.KafkaShareConsumer;
import org.apache.kafka.clients.consumer.ShareConsumer;
import org.apache.kafka.common.serialization.StringDeserializer;

/**
 * Share consumers that a test drives through standard input. The argument names the servers. Each command gets one line
 * as its answer, which is empty if there is nothing to report.
 *
 * <pre>
 * open GROUP TOPIC implicit|explicit
 * poll MILLISECONDS                    waits for records, and answers VALUE:DELIVERY_COUNT for each
 * accept|release|reject|renew VALUE
 * commit                               answers the classes of the errors
 * lock                                 answers the lock duration in milliseconds
 * close
 * </pre>
 */
public final class ShareShell {
  private final String servers;
  private final Map<String, ConsumerRecord<String, String>> received = new HashMap<>();
  private ShareConsumer<String, String> consumer;

  private ShareShell(String servers) {
    this.servers = servers;
  }

  public static void main(String[] arguments) {
    var shell = new ShareShell(arguments[0]);
    for (var input = new Scanner(System.in); input.hasNextLine(); ) {
      System.out.println(shell.run(input.nextLine().split(" ")));
    }
  }

  private String run(String[] words) {
    switch (words[0]) {
      case "poll":
        return poll(Instant.now().plusMillis(Long.parseLong(words[1])));
      case "commit":
        var errors = consumer.commitSync().values().stream().flatMap(Optional::stream);
        return errors.map(error -> error.getClass().getSimpleName()).collect(Collectors.joining(" "));
      case "lock":
        return consumer.acquisitionLockTimeoutMs().orElseThrow().toString();
      case "open":
        open(words[1], words[2], words[3]);
        return "";
      case "close":
        consumer.close();
        return "";
      default:
        consumer.acknowledge(received.get(words[1]), AcknowledgeType.valueOf(words[0].toUpperCase(Locale.ROOT)));
        return "";
    }
  }

  private void open(String group, String topic, String mode) {
    Map<String, Object> settings =
        Map.of("bootstrap.servers", servers, "group.id", group, "client.id", "shell", "share.acknowledgement.mode", mode);
    consumer = new KafkaShareConsumer<>(settings, new StringDeserializer(), new StringDeserializer());
    consumer.subscribe(List.of(topic));
  }

  private String poll(Instant deadline) {
    ConsumerRecords<String, String> records;
    do {
      records = consumer.poll(Duration.ofMillis(100));
    } while (records.isEmpty() && Instant.now().isBefore(deadline));
    var answer = new StringJoiner(" ");
    for (var record : records) {
      received.put(record.value(), record);
      answer.add(record.value() + ":" + record.deliveryCount().orElseThrow());
    }
    return answer.toString();
  }
}
