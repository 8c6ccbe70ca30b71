// The franz-go counterpart of librdkafka_client.py, with one consumer. Without a topic, it prints its guess of the
// broker's version.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/kversion"
)

const batchRecords = 10

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	ctx := context.Background()
	seeds := kgo.SeedBrokers(strings.Split(os.Args[1], ",")...)
	producer, err := kgo.NewClient(seeds, kgo.ProducerLinger(0))
	check(err)
	if len(os.Args) == 2 {
		versions, err := kmsg.NewPtrApiVersionsRequest().RequestWith(ctx, producer)
		check(err)
		fmt.Println("franz-go guesses:", kversion.FromApiVersionsResponse(versions).VersionGuess())
		return
	}
	topic := os.Args[2]
	// A mark counts only if its epoch and offset are not below the committed ones.
	member, err := kgo.NewClient(seeds, kgo.ConsumerGroup(topic+"-member"), kgo.ConsumeTopics(topic),
		kgo.ConsumeResetOffset(kgo.NoResetOffset()), kgo.AutoCommitMarks())
	check(err)
	written, read := 0, 0
	for {
		var command string
		var count int
		if _, err := fmt.Scan(&command, &count); err != nil {
			return
		}
		if command == "produce" {
			// The topic has been re-created. By design, franz-go fails until the application purges it.
			producer.PurgeTopicsFromClient(topic)
		}
		for end := written + count; written < end; {
			var records []*kgo.Record
			for ; len(records) < batchRecords; written++ {
				records = append(records, &kgo.Record{Topic: topic, Value: []byte(strconv.Itoa(written))})
			}
			check(producer.ProduceSync(ctx, records...).FirstErr())
			for command == "exchange" && read < written {
				fetches := member.PollFetches(ctx)
				check(fetches.Err())
				for _, record := range fetches.Records() {
					if string(record.Value) != strconv.Itoa(read) {
						log.Fatalf("got %s instead of %d", record.Value, read)
					}
					read++
					member.MarkCommitRecords(record)
				}
			}
		}
		if command == "exchange" {
			check(member.CommitMarkedOffsets(ctx))
		}
		fmt.Println("done")
	}
}
