import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.serialization.StringSerializer;

/** Publishes "java" to the topic orders. Takes the address, the CA certificate's file, and the key. */
void main(String[] arguments) throws Exception {
  var login = "org.apache.kafka.common.security.plain.PlainLoginModule required username=\"shop\" password=\"%s\";";
  Map<String, Object> settings = Map.of(
      "bootstrap.servers", arguments[0],
      "security.protocol", "SASL_SSL",
      "ssl.truststore.type", "PEM",
      "ssl.truststore.location", arguments[1],
      "sasl.mechanism", "PLAIN",
      "sasl.jaas.config", login.formatted(arguments[2]));
  try (var producer = new KafkaProducer<>(settings, new StringSerializer(), new StringSerializer())) {
    producer.send(new ProducerRecord<>("orders", "java")).get();
  }
}
