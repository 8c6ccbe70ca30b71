"""Sends a record and reads it back in a group, repeatedly. Exits at the first error, or prints the number of records.

    clients.py NAME SERVERS CA_FILE TOKEN_URL SECRET SECONDS

NAME is the client library, and also its OAuth client, its topic and its group.
"""

import sys
import time

import confluent_kafka
import kafka
from kafka.net.sasl.oauth import AbstractTokenProvider

from tests.oauth.providers import client_token

TIMEOUT_S = 30


def librdkafka(name, servers, ca, url, secret):
    errors = []
    settings = {"bootstrap.servers": servers, "security.protocol": "SASL_SSL", "ssl.ca.location": ca,
                "sasl.mechanism": "OAUTHBEARER", "sasl.oauthbearer.method": "oidc",
                "sasl.oauthbearer.token.endpoint.url": url, "sasl.oauthbearer.client.id": name,
                "sasl.oauthbearer.client.secret": secret, "error_cb": errors.append}
    producer = confluent_kafka.Producer(settings)
    consumer = confluent_kafka.Consumer(settings | {"group.id": name, "auto.offset.reset": "earliest"})
    consumer.subscribe([name])

    def round_trip(value):
        producer.produce(name, value, on_delivery=lambda error, _: errors.append(error))
        assert producer.flush(TIMEOUT_S) == 0 and not any(errors), errors
        return consumer.poll(TIMEOUT_S).value()

    return round_trip, consumer


def kafka_python(name, servers, ca, url, secret):
    class Tokens(AbstractTokenProvider):
        def token(self):
            return client_token(url, name, secret)

    settings = {"bootstrap_servers": servers.split(","), "security_protocol": "SASL_SSL", "ssl_cafile": ca,
                "sasl_mechanism": "OAUTHBEARER", "sasl_oauth_token_provider": Tokens()}
    producer = kafka.KafkaProducer(**settings)
    consumer = kafka.KafkaConsumer(name, group_id=name, auto_offset_reset="earliest",
                                   consumer_timeout_ms=1000 * TIMEOUT_S, **settings)

    def round_trip(value):
        producer.send(name, value).get(TIMEOUT_S)
        return next(consumer).value

    return round_trip, consumer


def main():
    *login, seconds = sys.argv[1:]
    round_trip, consumer = {"librdkafka": librdkafka, "kafka-python": kafka_python}[login[0]](*login)
    end = time.monotonic() + int(seconds)
    count = 0
    while time.monotonic() < end:
        value = str(count).encode()
        assert round_trip(value) == value, f"expected record {count}"
        count += 1
        time.sleep(0.1)
    consumer.close()
    print(count)


if __name__ == "__main__":
    main()
