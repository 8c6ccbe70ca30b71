// Runs a Go library as a producer or a consumer. ../README.md describes the arguments and the output.
package main

import (
	"bufio"
	"errors"
	"fmt"
	"log"
	"os"
	"strconv"
	"strings"
)

// More sends than the suite leaves unanswered.
const pendingMax = 1000

// An outcome waits for a send, and returns its offset in each partition.
type outcome func() ([]int64, error)

// A producer has the functions for transactions only if its library does.
type producer struct {
	send                 func(key []byte) outcome
	begin, commit, abort func() error
}

type library struct {
	newProducer func(brokers []string, mode, topic string, partitions int) producer
	consume     func(brokers []string, group string, topics []string)
}

var libraries = map[string]library{
	"franz-go": {newFranzProducer, consumeWithFranz},
	"sarama":   {newSaramaProducer, consumeWithSarama},
	"kafka-go": {newKafkaGoProducer, consumeWithKafkaGo},
}

func main() {
	library := libraries[os.Args[1]]
	brokers := strings.Split(os.Args[2], ",")
	if os.Args[3] == "consume" {
		library.consume(brokers, os.Args[4], os.Args[5:])
		return
	}

	mode := os.Args[4]
	partitions, err := strconv.Atoi(os.Args[6])
	check(err)
	produce(library.newProducer(brokers, mode, os.Args[5], partitions), mode)
}

func produce(producer producer, mode string) {
	reports := make(chan func(), pendingMax)
	go func() {
		for report := range reports {
			report()
		}
	}()

	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		key := []byte(input.Text())
		if mode == "transactional" {
			report(key, func() ([]int64, error) { return transact(producer, key) })
		} else {
			wait := producer.send(key)
			reports <- func() { report(key, wait) }
		}
	}
}

func transact(producer producer, key []byte) ([]int64, error) {
	check(producer.begin())
	offsets, err := producer.send(key)()
	if err == nil {
		err = producer.commit()
	}
	if err != nil {
		return nil, errors.Join(err, producer.abort())
	}
	return offsets, nil
}

func report(key []byte, wait outcome) {
	offsets, err := wait()
	if err != nil {
		fmt.Printf("failed %s %q\n", key, err)
		return
	}
	fmt.Printf("sent %s %s\n", key, strings.Trim(fmt.Sprint(offsets), "[]"))
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
