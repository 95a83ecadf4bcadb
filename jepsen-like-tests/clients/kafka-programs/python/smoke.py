"""The program of test_kafka_smoke.py with kafka-python or aiokafka."""

import asyncio
import itertools
import os
import ssl
import sys

import aiokafka
import kafka

RECORDS = 100

client, server, topic = sys.argv[1:]
settings = {"bootstrap_servers": server}
if "KAFKA_PASSWORD" in os.environ:
    settings |= {"security_protocol": "SASL_SSL", "ssl_context": ssl.create_default_context(cafile=os.environ["KAFKA_CA_FILE"])}
    settings |= {"sasl_mechanism": "PLAIN", "sasl_plain_username": "smoke", "sasl_plain_password": os.environ["KAFKA_PASSWORD"]}
group = {"group_id": topic, "auto_offset_reset": "earliest", "enable_auto_commit": False}
records = [str(it).encode() for it in range(RECORDS)]


def with_kafka_python():
    with kafka.KafkaProducer(**settings, compression_type="gzip") as producer:
        for future in [producer.send(topic, key=it, value=it) for it in records]:
            future.get()
    with kafka.KafkaConsumer(topic, **settings, **group) as consumer:
        for message in itertools.islice(consumer, RECORDS):
            print(message.value.decode())
        consumer.commit()


async def with_aiokafka():
    async with aiokafka.AIOKafkaProducer(**settings, compression_type="gzip", enable_idempotence=True) as producer:
        await asyncio.gather(*[await producer.send(topic, key=it, value=it) for it in records])
    async with aiokafka.AIOKafkaConsumer(topic, **settings, **group) as consumer:
        for _ in records:
            print((await consumer.getone()).value.decode())
        await consumer.commit()


if client == "aiokafka":
    asyncio.run(with_aiokafka())
else:
    with_kafka_python()
