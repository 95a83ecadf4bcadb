import java.time.Duration;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.apache.kafka.clients.consumer.KafkaConsumer;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringDeserializer;
import org.apache.kafka.common.serialization.StringSerializer;

/** The program of test_kafka_smoke.py with the Java client. The client's name is the group protocol. */
public final class Smoke {
  private static final int RECORDS = 100;

  public static void main(String[] arguments) {
    String topic = arguments[2];
    Map<String, Object> settings = new HashMap<>();
    settings.put("bootstrap.servers", arguments[1]);
    settings.put("compression.type", "gzip");
    settings.put("group.id", topic);
    settings.put("group.protocol", arguments[0]);
    settings.put("auto.offset.reset", "earliest");
    String password = System.getenv("KAFKA_PASSWORD");
    if (password != null) {
      String mechanism = System.getenv().getOrDefault("KAFKA_MECHANISM", "PLAIN");
      String login = mechanism.equals("PLAIN") ? "plain.PlainLoginModule" : "scram.ScramLoginModule";
      String module = "org.apache.kafka.common.security." + login;
      settings.put("security.protocol", "SASL_SSL");
      settings.put("ssl.truststore.type", "PEM");
      settings.put("ssl.truststore.location", System.getenv("KAFKA_CA_FILE"));
      settings.put("sasl.mechanism", mechanism);
      settings.put("sasl.jaas.config", module + " required username=\"smoke\" password=\"" + password + "\";");
    }
    try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
      // Unlike send, this throws if the authentication fails.
      producer.partitionsFor(topic);
      for (int number = 0; number < RECORDS; number++) {
        producer.send(new ProducerRecord<>(topic, "" + number, "" + number));
      }
    }
    try (var consumer = new KafkaConsumer<>(settings, new StringDeserializer(), new StringDeserializer())) {
      consumer.subscribe(List.of(topic));
      for (int received = 0; received < RECORDS; ) {
        for (var message : consumer.poll(Duration.ofSeconds(1))) {
          System.out.println(message.value());
          received++;
        }
      }
      consumer.commitSync();
    }
  }
}
