// The program of test_kafka_smoke.py with KafkaJS.
import { readFileSync } from "node:fs";
import kafkajs from "kafkajs";

const RECORDS = 100;

const [server, topic] = process.argv.slice(3);
const { KAFKA_CA_FILE: caFile, KAFKA_PASSWORD: password } = process.env;
const access = password && { ssl: { ca: [readFileSync(caFile)] }, sasl: { mechanism: "plain", username: "smoke", password } };
// The library logs to standard output.
const logCreator = () => (entry) => console.error(entry.log);
const kafka = new kafkajs.Kafka({ brokers: [server], logCreator, connectionTimeout: 30_000, ...access });

const producer = kafka.producer({ idempotent: true });
await producer.connect();
const messages = Array.from({ length: RECORDS }, (_, number) => ({ key: `${number}`, value: `${number}` }));
await producer.send({ topic, messages, compression: kafkajs.CompressionTypes.GZIP });
await producer.disconnect();

const consumer = kafka.consumer({ groupId: topic, maxWaitTimeInMs: 100 });
await consumer.connect();
await consumer.subscribe({ topic, fromBeginning: true });
let received = 0;
await new Promise((resolve, reject) => {
  const eachMessage = async ({ message }) => {
    console.log(message.value.toString());
    received += 1;
    if (received === RECORDS) resolve();
  };
  consumer.run({ eachMessage }).catch(reject);
});
// Waits for the running batch and its commit.
await consumer.disconnect();
