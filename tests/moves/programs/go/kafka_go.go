package main

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/segmentio/kafka-go"
)

func newKafkaGoProducer(brokers []string, _, topic string, partitions int) producer {
	var offsets []int64
	writer := &kafka.Writer{
		Addr:     kafka.TCP(brokers...),
		Topic:    topic,
		Balancer: kafka.BalancerFunc(func(record kafka.Message, _ ...int) int { return record.Partition }),
		// By default it asks for no acknowledgement, and each send waits a second for more records.
		RequiredAcks: kafka.RequireAll,
		BatchSize:    1,
		Completion:   func(records []kafka.Message, _ error) { offsets[records[0].Partition] = records[0].Offset },
	}

	return producer{send: func(key []byte) outcome {
		records := make([]kafka.Message, partitions)
		for partition := range records {
			records[partition] = kafka.Message{Partition: partition, Key: key, Value: key}
		}

		own := make([]int64, partitions)
		offsets = own
		err := writer.WriteMessages(context.Background(), records...)
		return func() ([]int64, error) { return own, err }
	}}
}

func consumeWithKafkaGo(brokers []string, group string, topics []string) {
	// By default it waits for a commit after each record.
	config := kafka.ReaderConfig{Brokers: brokers, GroupID: group, GroupTopics: topics, CommitInterval: time.Second}
	// Only its log shows a rebalance. Its statistics also count each change of a leader as one.
	config.Logger = kafka.LoggerFunc(func(format string, _ ...any) {
		if strings.HasPrefix(format, "subscribed to topics") {
			fmt.Println("joined")
		}
	})
	reader := kafka.NewReader(config)

	for {
		record, err := reader.ReadMessage(context.Background())
		if err != nil {
			fmt.Println("error", err)
		} else {
			fmt.Printf("record %s\n", record.Key)
		}
	}
}
