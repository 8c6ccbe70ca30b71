// The franz-go counterpart of librdkafka_client.py.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

func main() {
	// Only the callback learns of a failed acknowledgement. FlushAcks waits for it to return.
	var ackError error
	client, err := kgo.NewClient(kgo.SeedBrokers(strings.Split(os.Args[1], ",")...), kgo.ConsumeTopics(os.Args[2]),
		kgo.ShareGroup(os.Args[3]), kgo.FetchMaxWait(500*time.Millisecond),
		kgo.ShareAckCallback(func(_ *kgo.Client, results kgo.ShareAckResults) {
			if !results.Ok() {
				ackError = results.Error()
			}
		}))
	if err != nil {
		log.Fatal(err)
	}
	defer client.Close()
	var records []*kgo.Record
	for commands := bufio.NewScanner(os.Stdin); commands.Scan(); fmt.Println() {
		if commands.Text() == "poll" {
			ctx, cancel := context.WithTimeout(context.Background(), time.Second)
			fetches := client.PollFetches(ctx)
			cancel()
			if err := fetches.Err(); err != nil && !errors.Is(err, context.DeadlineExceeded) {
				log.Fatal(err)
			}
			records = fetches.Records()
			for _, record := range records {
				fmt.Printf("%s ", record.Value)
			}
			continue
		}
		ackError = nil
		client.MarkAcks(kgo.AckAccept, records...)
		if err := client.FlushAcks(context.Background()); err != nil {
			log.Fatal(err)
		}
		if ackError != nil {
			name, _, _ := strings.Cut(ackError.Error(), ":")
			fmt.Print(name)
		}
	}
}
