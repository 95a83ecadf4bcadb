// The worker of test_failover.py with Google's Node client. An error of the subscription ends the process.
import { createInterface } from "node:readline";
import { PubSub } from "@google-cloud/pubsub";

const [topicName, subscription] = process.argv.slice(2);
const client = new PubSub({ projectId: topicName.split("/")[1] });
client.subscription(subscription).on("message", (message) => {
  console.log("received", message.id);
  message.ackWithResponse().then(() => console.log("acked", message.id), (error) => console.error(error.message));
});
const topic = client.topic(topicName);
for await (const line of createInterface({ input: process.stdin })) {
  topic.publishMessage({ data: Buffer.from(line) }).then((id) => console.log("published", id), (error) => console.error(error.message));
}
