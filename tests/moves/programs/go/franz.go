package main

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"github.com/twmb/franz-go/pkg/kgo"
)

func newFranzProducer(brokers []string, mode, topic string, partitions int) producer {
	options := []kgo.Opt{kgo.SeedBrokers(brokers...), kgo.RecordPartitioner(kgo.ManualPartitioner())}
	switch mode {
	case "plain":
		options = append(options, kgo.DisableIdempotentWrite())
	case "transactional":
		options = append(options, kgo.TransactionalID(topic))
	}
	client, err := kgo.NewClient(options...)
	check(err)

	ctx := context.Background()
	send := func(key []byte) outcome {
		offsets := make([]int64, partitions)
		failures := make([]error, partitions)
		var pending sync.WaitGroup
		pending.Add(partitions)
		for partition := range partitions {
			record := &kgo.Record{Topic: topic, Partition: int32(partition), Key: key, Value: key}
			client.Produce(ctx, record, func(record *kgo.Record, err error) {
				offsets[partition] = record.Offset
				failures[partition] = err
				pending.Done()
			})
		}
		return func() ([]int64, error) {
			pending.Wait()
			return offsets, errors.Join(failures...)
		}
	}
	return producer{
		send:   send,
		begin:  client.BeginTransaction,
		commit: func() error { return client.EndTransaction(ctx, kgo.TryCommit) },
		abort:  func() error { return client.EndTransaction(ctx, kgo.TryAbort) },
	}
}

func consumeWithFranz(brokers []string, group string, topics []string) {
	client, err := kgo.NewClient(kgo.SeedBrokers(brokers...), kgo.ConsumerGroup(group), kgo.ConsumeTopics(topics...),
		kgo.OnPartitionsAssigned(func(context.Context, *kgo.Client, map[string][]int32) { fmt.Println("joined") }))
	check(err)

	for {
		fetches := client.PollFetches(context.Background())
		fetches.EachError(func(_ string, _ int32, err error) { fmt.Println("error", err) })
		fetches.EachRecord(func(record *kgo.Record) { fmt.Printf("record %s\n", record.Key) })
	}
}
