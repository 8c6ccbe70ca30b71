// The counterpart of python_clients.py for franz-go, Sarama and kafka-go.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"net"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/IBM/sarama"
	"github.com/segmentio/kafka-go"
	"github.com/twmb/franz-go/pkg/kgo"
)

const fetchWait = 500 * time.Millisecond

type reader func(brokers []string, readsCommitted bool, topic string, offset int64)

func main() {
	read := map[string]reader{"franz-go": readWithFranz, "sarama": readWithSarama, "kafka-go": readWithKafkaGo}[os.Args[1]]
	for _, start := range os.Args[4:] {
		topic, digits, _ := strings.Cut(start, ":")
		offset, err := strconv.ParseInt(digits, 10, 64)
		check(err)
		go read(strings.Split(os.Args[2], ","), os.Args[3] == "read_committed", topic, offset)
	}
	select {}
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func printRecord(topic string, offset int64, key []byte) {
	fmt.Printf("record %s %d %x\n", topic, offset, key)
}

func readWithFranz(brokers []string, readsCommitted bool, topic string, offset int64) {
	isolation := kgo.ReadUncommitted()
	if readsCommitted {
		isolation = kgo.ReadCommitted()
	}
	client, err := kgo.NewClient(kgo.SeedBrokers(brokers...), kgo.FetchIsolationLevel(isolation), kgo.FetchMaxWait(fetchWait),
		kgo.ConsumeResetOffset(kgo.NoResetOffset()),
		kgo.ConsumePartitions(map[string]map[int32]kgo.Offset{topic: {0: kgo.NewOffset().At(offset)}}))
	check(err)
	for {
		fetches := client.PollFetches(context.Background())
		check(fetches.Err())
		fetches.EachRecord(func(record *kgo.Record) { printRecord(topic, record.Offset, record.Key) })
	}
}

func readWithSarama(brokers []string, readsCommitted bool, topic string, offset int64) {
	config := sarama.NewConfig()
	config.Consumer.MaxWaitTime = fetchWait
	config.Consumer.Return.Errors = true
	if readsCommitted {
		config.Consumer.IsolationLevel = sarama.ReadCommitted
	}
	consumer, err := sarama.NewConsumer(brokers, config)
	check(err)
	partition, err := consumer.ConsumePartition(topic, 0, offset)
	check(err)
	for {
		select {
		case message := <-partition.Messages():
			printRecord(topic, message.Offset, message.Key)
		case err := <-partition.Errors():
			// Sarama also reports a lost connection, and then reconnects by itself.
			var network net.Error
			if !errors.Is(err, io.EOF) && !errors.Is(err, io.ErrUnexpectedEOF) && !errors.As(err, &network) {
				log.Fatal(err)
			}
		}
	}
}

func readWithKafkaGo(brokers []string, readsCommitted bool, topic string, offset int64) {
	config := kafka.ReaderConfig{Brokers: brokers, Topic: topic, MaxWait: fetchWait}
	if readsCommitted {
		config.IsolationLevel = kafka.ReadCommitted
	}
	partition := kafka.NewReader(config)
	check(partition.SetOffset(offset))
	for {
		message, err := partition.ReadMessage(context.Background())
		check(err)
		printRecord(topic, message.Offset, message.Key)
	}
}
