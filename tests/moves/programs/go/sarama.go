package main

import (
	"context"
	"fmt"

	"github.com/IBM/sarama"
)

func newSaramaProducer(brokers []string, mode, topic string, partitions int) producer {
	config := sarama.NewConfig()
	config.Producer.Return.Successes = true
	config.Producer.Partitioner = sarama.NewManualPartitioner
	if mode != "plain" {
		// Sarama rejects idempotence without the other two.
		config.Producer.Idempotent = true
		config.Producer.RequiredAcks = sarama.WaitForAll
		config.Net.MaxOpenRequests = 1
	}
	if mode == "transactional" {
		config.Producer.Transaction.ID = topic
	}
	client, err := sarama.NewSyncProducer(brokers, config)
	check(err)

	send := func(key []byte) outcome {
		text := sarama.ByteEncoder(key)
		records := make([]*sarama.ProducerMessage, partitions)
		for partition := range records {
			records[partition] = &sarama.ProducerMessage{
				Topic: topic, Partition: int32(partition), Key: text, Value: text,
			}
		}
		err := client.SendMessages(records)

		offsets := make([]int64, partitions)
		for partition, record := range records {
			offsets[partition] = record.Offset
		}
		return func() ([]int64, error) { return offsets, err }
	}
	return producer{send: send, begin: client.BeginTxn, commit: client.CommitTxn, abort: client.AbortTxn}
}

type saramaHandler struct{}

func (saramaHandler) Setup(sarama.ConsumerGroupSession) error {
	fmt.Println("joined")
	return nil
}

func (saramaHandler) Cleanup(sarama.ConsumerGroupSession) error {
	return nil
}

func (saramaHandler) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for record := range claim.Messages() {
		fmt.Printf("record %s\n", record.Key)
		session.MarkMessage(record, "")
	}
	return nil
}

func consumeWithSarama(brokers []string, group string, topics []string) {
	config := sarama.NewConfig()
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	consumer, err := sarama.NewConsumerGroup(brokers, group, config)
	check(err)

	// Consume returns at each rebalance.
	for {
		check(consumer.Consume(context.Background(), topics, saramaHandler{}))
	}
}
