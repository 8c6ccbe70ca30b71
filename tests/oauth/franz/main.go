// Produces and consumes with franz-go. See ../clients.py for the arguments and the output.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"fmt"
	"log"
	"net/http"
	"net/url"
	"os"
	"strconv"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/oauth"
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	name, servers, ca, endpoint, secret := os.Args[1], os.Args[2], os.Args[3], os.Args[4], os.Args[5]
	seconds := must(strconv.Atoi(os.Args[6]))
	roots := x509.NewCertPool()
	roots.AppendCertsFromPEM(must(os.ReadFile(ca)))
	token := func(context.Context) (oauth.Auth, error) {
		form := url.Values{"grant_type": {"client_credentials"}, "client_id": {name}, "client_secret": {secret}}
		response := must(http.PostForm(endpoint, form))
		defer response.Body.Close()
		var body struct {
			Token string `json:"access_token"`
		}
		err := json.NewDecoder(response.Body).Decode(&body)
		return oauth.Auth{Token: body.Token}, err
	}
	client := must(kgo.NewClient(kgo.SeedBrokers(strings.Split(servers, ",")...),
		kgo.DialTLSConfig(&tls.Config{RootCAs: roots}), kgo.SASL(oauth.Oauth(token)),
		kgo.DefaultProduceTopic(name), kgo.ConsumeTopics(name), kgo.ConsumerGroup(name)))
	defer client.Close()

	count, ctx := 0, context.Background()
	for end := time.Now().Add(time.Duration(seconds) * time.Second); time.Now().Before(end); count++ {
		value := strconv.Itoa(count)
		must(client.ProduceSync(ctx, kgo.StringRecord(value)).First())
		var records []*kgo.Record
		for len(records) == 0 {
			fetches := client.PollFetches(ctx)
			records = must(fetches.Records(), fetches.Err())
		}
		if len(records) != 1 || string(records[0].Value) != value {
			log.Fatalf("expected only record %s", value)
		}
		time.Sleep(100 * time.Millisecond)
	}
	fmt.Println(count)
}
