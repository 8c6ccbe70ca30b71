// Serves franz-go's srfake with TLS and a login, or produces one order with franz-go's serializer. See ../__main__.py.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"flag"
	"log"
	"math/big"
	"net/http"
	"os"
	"path/filepath"
	"time"

	"github.com/hamba/avro/v2"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sr"
	"github.com/twmb/franz-go/pkg/sr/srfake"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/types/descriptorpb"
	"google.golang.org/protobuf/types/dynamicpb"
)

var (
	listen      = flag.String("listen", "", "serve a registry at this address")
	work        = flag.String("work", "", "the directory with the certificates and descriptors.pb")
	login       = flag.String("password", "", "the password of the registry's user `reader`")
	url         = flag.String("registry", "", "the registry's URL")
	definitions = flag.String("definitions", "", "the directory with the schemas")
	broker      = flag.String("broker", "", "a broker's address")
	topic       = flag.String("topic", "", "the topic to produce to")
	kind        = flag.String("kind", "", "avro, protobuf or json")
	inHeaders   = flag.Bool("headers", false, "write the schemas' GUIDs into headers")
)

const id = int64(1<<53 + 1)

// A key or a value, with its schema.
type part struct {
	schema sr.Schema
	index  []int
	data   []byte
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func read(directory, name string) []byte {
	return must(os.ReadFile(filepath.Join(directory, name)))
}

func withCustomer(registry *sr.Client, kind sr.SchemaType, extension, name string) sr.Schema {
	subject := "franz-customer-" + extension
	customer := sr.Schema{Schema: string(read(*definitions, "customer."+extension)), Type: kind}
	must(registry.RegisterSchema(context.Background(), subject, customer, -1, -1))
	references := []sr.SchemaReference{{Name: name, Subject: subject, Version: 1}}
	return sr.Schema{Schema: string(read(*definitions, "order."+extension)), Type: kind, References: references}
}

func avroParts(registry *sr.Client) (key, value part) {
	schema := withCustomer(registry, sr.TypeAvro, "avsc", "shop.Customer")
	// The library remembers the types that it has parsed.
	avro.MustParse(string(read(*definitions, "customer.avsc")))
	price, _ := new(big.Rat).SetString("-123456789012345678.05")
	order := map[string]any{
		"id": id, "customer": map[string]any{"name": "Zoë", "since": time.Date(1969, 7, 20, 0, 0, 0, 0, time.UTC)},
		"price": price, "placed": time.Date(2026, 3, 1, 12, 0, 0, 123456000, time.UTC),
		"slot": 9*time.Hour + 30*time.Minute + 250*time.Millisecond, "token": "00000000-0000-0000-0000-000000000001",
		"state": "PAID", "note": `say "hi"`, "weights": []float64{0.1, 2.5}, "labels": map[string][]byte{"a": {0xff}},
	}
	key = part{sr.Schema{Schema: `"string"`}, nil, must(avro.Marshal(avro.MustParse(`"string"`), "order-17"))}
	return key, part{schema, nil, must(avro.Marshal(avro.MustParse(schema.Schema), order))}
}

func protobufParts(registry *sr.Client) (key, value part) {
	schema := withCustomer(registry, sr.TypeProtobuf, "proto", "customer.proto")
	var set descriptorpb.FileDescriptorSet
	must(0, proto.Unmarshal(read(*work, "descriptors.pb"), &set))
	files := must(protodesc.NewFiles(&set))
	encode := func(name protoreflect.FullName, text string) []byte {
		message := dynamicpb.NewMessage(must(files.FindDescriptorByName(name)).(protoreflect.MessageDescriptor))
		must(0, protojson.Unmarshal([]byte(text), message))
		return must(proto.Marshal(message))
	}
	order := `{"id": "9007199254740993", "customer": {"name": "Zoë"}, "placedAt": "2026-03-01T12:00:00.123456Z",
		"state": "PAID", "weights": [0.1, 2.5], "labels": {"a": "/w=="}, "cash": false}`
	key = part{schema, []int{0}, encode("shop.Key", `{"id": "order-17"}`)}
	return key, part{schema, []int{1, 1}, encode("shop.Event.Order", order)}
}

func jsonParts(registry *sr.Client) (key, value part) {
	order := map[string]any{"id": id, "customer": map[string]any{"name": "Zoë"}}
	keySchema := string(read(*definitions, "key.json"))
	key = part{sr.Schema{Schema: keySchema, Type: sr.TypeJSON}, nil, must(json.Marshal("order-17"))}
	schema := withCustomer(registry, sr.TypeJSON, "json", "customer.json")
	return key, part{schema, nil, must(json.MarshalIndent(order, "", "  "))}
}

func produce() {
	ctx := context.Background()
	options := []sr.ClientOpt{sr.URLs(*url)}
	if *login != "" {
		roots := x509.NewCertPool()
		roots.AppendCertsFromPEM(read(*work, "ca.pem"))
		options = append(options, sr.DialTLSConfig(&tls.Config{RootCAs: roots}), sr.BasicAuth("reader", *login))
	}
	registry := must(sr.NewClient(options...))
	parts := map[string]func(*sr.Client) (part, part){"avro": avroParts, "protobuf": protobufParts, "json": jsonParts}
	key, value := parts[*kind](registry)
	record := &kgo.Record{Topic: *topic}
	frame := func(name string, part part) []byte {
		header := new(sr.ConfluentHeader)
		registered := must(registry.CreateSchema(ctx, *topic+"-"+name, part.schema))
		if !*inHeaders {
			return append(must(header.AppendEncode(nil, registered.ID, part.index)), part.data...)
		}
		guid := must(header.AppendEncodeGUID(nil, registered.GUID, part.index))
		record.Headers = append(record.Headers, kgo.RecordHeader{Key: "__" + name + "_schema_id", Value: guid})
		return part.data
	}
	record.Key = frame("key", key)
	record.Value = frame("value", value)
	client := must(kgo.NewClient(kgo.SeedBrokers(*broker)))
	defer client.Close()
	must(client.ProduceSync(ctx, record).First())
}

func main() {
	flag.Parse()
	if *listen == "" {
		produce()
		return
	}
	registry := srfake.NewRegistry(srfake.WithAuth("Basic " + base64.StdEncoding.EncodeToString([]byte("reader:"+*login))))
	certificate, key := filepath.Join(*work, "registry.pem"), filepath.Join(*work, "registry.key")
	log.Fatal(http.ListenAndServeTLS(*listen, certificate, key, registry.Handler()))
}
