// Makes the calls of Redpanda Console. Arguments: BROKERS [SECURITY_DIR]. See __main__.py for the expected data.
package main

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"os"
	"reflect"
	"slices"
	"strings"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
	"github.com/twmb/franz-go/pkg/sasl/plain"
)

const firstTimestampMs = 1_700_000_000_000

var (
	ctx    = context.Background()
	nodes  = []int32{1, 2, 3}
	secure = len(os.Args) > 2
	client *kgo.Client
	admin  *kadm.Client
	failed bool
)

func main() {
	options := []kgo.Opt{kgo.SeedBrokers(strings.Split(os.Args[1], ",")...)}
	if secure {
		roots := x509.NewCertPool()
		roots.AppendCertsFromPEM(must(os.ReadFile(os.Args[2] + "/ca.pem")))
		password := strings.TrimSpace(string(must(os.ReadFile(os.Args[2] + "/admin.password"))))
		options = append(options, kgo.DialTLSConfig(&tls.Config{RootCAs: roots}),
			kgo.SASL(plain.Auth{User: "admin", Pass: password}.AsMechanism()))
	}
	client = must(kgo.NewClient(options...))
	admin = kadm.NewClient(client)
	overview()
	topics()
	settings()
	messages()
	groups()
	aclsAndQuotas()
	if failed {
		os.Exit(1)
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func expect[T any](what string, actual, expected T) {
	if !reflect.DeepEqual(actual, expected) {
		fmt.Printf("  %s: got %v, expected %v\n", what, actual, expected)
		failed = true
	}
}

func overview() {
	metadata := must(admin.Metadata(ctx))
	expect("brokers", metadata.Brokers.NodeIDs(), nodes)
	expect("the controller is a broker", slices.Contains(nodes, metadata.Controller), true)
	versions := must(admin.ApiVersions(ctx))[1]
	// Without one of these, Redpanda Console disables a page or a button.
	for _, key := range []kmsg.Key{
		kmsg.DescribeConfigs, kmsg.IncrementalAlterConfigs, kmsg.DeleteRecords, kmsg.ListGroups, kmsg.DescribeGroups,
		kmsg.DeleteGroups, kmsg.OffsetCommit, kmsg.OffsetDelete, kmsg.DescribeClientQuotas,
		kmsg.ListPartitionReassignments, kmsg.AlterPartitionAssignments,
		kmsg.DescribeUserSCRAMCredentials, kmsg.AlterUserSCRAMCredentials,
	} {
		_, served := versions.KeyMaxVersion(key.Int16())
		expect(key.Name()+" is served", served, true)
	}
}

func topics() {
	topics := must(admin.Metadata(ctx)).Topics
	expect("error of the topics", topics.Error(), nil)
	expect("partitions", len(topics["orders"].Partitions), 2)
	topics.EachPartition(func(partition kadm.PartitionDetail) {
		expect("error of "+partition.Topic, partition.Err, nil)
		expect("ISR of "+partition.Topic, slices.Sorted(slices.Values(partition.ISR)), nodes)
	})
	// The list of topics asks for all replicas. A topic's page names them, and shows an error for a missing one.
	for _, requested := range []kadm.TopicsSet{nil, topics.TopicsSet()} {
		directories := must(admin.DescribeAllLogDirs(ctx, requested))
		topics.EachPartition(func(partition kadm.PartitionDetail) {
			for _, node := range partition.Replicas {
				name := fmt.Sprintf("%s-%d on node %d", partition.Topic, partition.Partition, node)
				replica, found := directories[node].LookupPartition(partition.Topic, partition.Partition)
				expect(name+" is listed", found, true)
				if partition.Topic == "orders" {
					expect(name+" has a size", replica.Size > 0, partition.Partition == 0)
				}
			}
		})
	}
}

// Returns the values of the named settings, or of all.
func describe(kind kmsg.ConfigResourceType, name string, names ...string) map[string]string {
	request := kmsg.DescribeConfigsRequest{
		Resources: []kmsg.DescribeConfigsRequestResource{{ResourceType: kind, ResourceName: name, ConfigNames: names}},
	}
	request.IncludeSynonyms, request.IncludeDocumentation = true, true
	resource := must(request.RequestWith(ctx, client)).Resources[0]
	expect("error of the settings of "+name, kerr.ErrorForCode(resource.ErrorCode), nil)
	values := map[string]string{}
	for _, config := range resource.Configs {
		expect(config.Name+" has a type", config.ConfigType != kmsg.ConfigTypeUnknown, true)
		expect(config.Name+" has a source", config.Source != kmsg.ConfigSourceUnknown, true)
		if config.Value != nil {
			values[config.Name] = *config.Value
		}
	}
	return values
}

func settings() {
	for _, node := range nodes {
		expect("node.id", describe(kmsg.ConfigResourceTypeBroker, fmt.Sprint(node))["node.id"], fmt.Sprint(node))
	}
	// Kafka reports `compact` for the second. See docs/ecosystem.md.
	for topic, policy := range map[string]string{"orders": "delete", "__consumer_offsets": "delete"} {
		expect("policy of "+topic, describe(kmsg.ConfigResourceTypeTopic, topic, "cleanup.policy"),
			map[string]string{"cleanup.policy": policy})
	}
	expect("retention.bytes", describe(kmsg.ConfigResourceTypeTopic, "orders")["retention.bytes"], "1000000000")
}

func offsetsOfOrders(listed kadm.ListedOffsets, err error) []int64 {
	expect("error of the offsets", must(listed, err).Error(), nil)
	return []int64{listed["orders"][0].Offset, listed["orders"][1].Offset}
}

func messages() {
	expect("start offsets", offsetsOfOrders(admin.ListStartOffsets(ctx, "orders")), []int64{0, 0})
	expect("end offsets", offsetsOfOrders(admin.ListEndOffsets(ctx, "orders")), []int64{10, 0})
	start := offsetsOfOrders(admin.ListOffsetsAfterMilli(ctx, firstTimestampMs+8, "orders"))[0]
	client.AddConsumePartitions(map[string]map[int32]kgo.Offset{"orders": {0: kgo.NewOffset().At(start)}})
	var values []string
	for len(values) < 2 {
		fetches := client.PollFetches(ctx)
		for _, record := range must(fetches.Records(), fetches.Err()) {
			values = append(values, string(record.Value))
		}
	}
	expect("records since a timestamp", values, []string{"order8", "order9"})
}

func groups() {
	names := must(admin.ListGroups(ctx)).Groups()
	expect("groups", names, []string{"archive", "billing"})
	groups := must(admin.DescribeGroups(ctx, names...))
	expect("state of archive", groups["archive"].State, "Empty")
	expect("state of billing", groups["billing"].State, "Stable")
	expect("client id", groups["billing"].Members[0].ClientID, "shop")
	expect("client host", groups["billing"].Members[0].ClientHost, "/127.0.0.1")
	expect("assignment", groups.AssignedPartitions(), kadm.TopicsSet{"orders": {0: {}, 1: {}}})
	offsets := admin.FetchManyOffsets(ctx, names...)
	for _, name := range names {
		expect("offset of "+name, offsets[name].Fetched["orders"][0].At, 4)
	}
}

func aclsAndQuotas() {
	request := kmsg.DescribeACLsRequest{
		ResourceType: kmsg.ACLResourceTypeAny, ResourcePatternType: kmsg.ACLResourcePatternTypeAny,
		Operation: kmsg.ACLOperationAny, PermissionType: kmsg.ACLPermissionTypeAny,
	}
	acls := must(request.RequestWith(ctx, client))
	quotas := must(admin.DescribeClientQuotas(ctx, false, nil))
	if !secure {
		expect("error of the ACLs", acls.ErrorCode, kerr.SecurityDisabled.Code)
		expect("quotas", len(quotas), 0)
		return
	}
	expect("error of the ACLs", acls.ErrorCode, 0)
	expect("resource of the ACL", acls.Resources[0].ResourceName, "orders")
	expect("principal of the ACL", acls.Resources[0].ACLs[0].Principal, "User:alice")
	expect("user of the quota", *quotas[0].Entity[0].Name, "alice")
	expect("quota", quotas[0].Values, kadm.ClientQuotaValues{{Key: "producer_byte_rate", Value: 1 << 20}})
}
