"""Produces one order with the serializers of confluent-kafka. See __main__.py for the values that it must show."""

from datetime import UTC, date, datetime, time
from decimal import Decimal
from pathlib import Path
from uuid import UUID

from confluent_kafka import Producer
from confluent_kafka.schema_registry import (Schema, SchemaReference, SchemaRegistryClient, header_schema_id_serializer,
                                             topic_subject_name_strategy)
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.schema_registry.json_schema import JSONSerializer
from confluent_kafka.schema_registry.protobuf import ProtobufSerializer
from confluent_kafka.serialization import MessageField, SerializationContext

DEFINITIONS = Path(__file__).parent / "definitions"
ID = 2**53 + 1
PLACED = datetime(2026, 3, 1, 12, 0, 0, 123456, UTC)


def with_customer(registry: SchemaRegistryClient, kind: str, extension: str, name: str) -> Schema:
    subject = f"confluent-customer-{extension}"
    registry.register_schema(subject, Schema((DEFINITIONS / f"customer.{extension}").read_text(), kind))
    return Schema((DEFINITIONS / f"order.{extension}").read_text(), kind, [SchemaReference(name, subject, 1)])


def avro(registry: SchemaRegistryClient, conf: dict) -> list:
    order = {"id": ID, "customer": {"name": "Zoë", "since": date(1969, 7, 20)},
             "price": Decimal("-123456789012345678.05"), "placed": PLACED, "slot": time(9, 30, 0, 250_000),
             "token": UUID(int=1), "state": "PAID", "note": 'say "hi"', "weights": [0.1, 2.5], "labels": {"a": b"\xff"}}
    schema = with_customer(registry, "AVRO", "avsc", "shop.Customer")
    return [(AvroSerializer(registry, '"string"', conf=conf), "order-17"),
            (AvroSerializer(registry, schema, conf=conf), order)]


def protobuf(registry: SchemaRegistryClient, conf: dict) -> list:
    from order_pb2 import Event, Key  # __main__.py generates it.

    order = Event.Order(id=ID, customer={"name": "Zoë"}, placed_at=PLACED, state="PAID", weights=[0.1, 2.5],
                        labels={"a": b"\xff"}, cash=False)
    return [(ProtobufSerializer(Key, registry, conf), Key(id="order-17")),
            (ProtobufSerializer(Event.Order, registry, conf), order)]


def json_schema(registry: SchemaRegistryClient, conf: dict) -> list:
    schema = with_customer(registry, "JSON", "json", "customer.json")
    return [(JSONSerializer((DEFINITIONS / "key.json").read_text(), registry, conf=conf), "order-17"),
            (JSONSerializer(schema, registry, conf=conf), {"id": ID, "customer": {"name": "Zoë"}})]


def serialize(settings: dict, topic: str, kind: str, conf: dict) -> tuple[bytes, bytes, list]:
    """Returns the key, the value and the headers."""
    conf = {"subject.name.strategy": topic_subject_name_strategy, **conf}
    parts = {"avro": avro, "protobuf": protobuf, "json": json_schema}[kind](SchemaRegistryClient(settings), conf)
    headers = []
    key, value = [serializer(content, SerializationContext(topic, field, headers))
                  for (serializer, content), field in zip(parts, [MessageField.KEY, MessageField.VALUE])]
    return key, value, headers


def produce(broker: str, settings: dict, topic: str, kind: str, in_headers: bool) -> None:
    key, value, headers = serialize(settings, topic, kind, {})
    if in_headers:
        # srfake returns a GUID when a schema is looked up, but not when it is registered.
        conf = {"schema.id.serializer": header_schema_id_serializer, "auto.register.schemas": False}
        key, value, headers = serialize(settings, topic, kind, conf)
        assert len(headers) == 2
    producer = Producer({"bootstrap.servers": broker})
    producer.produce(topic, value, key, headers=headers)
    producer.flush(30)
