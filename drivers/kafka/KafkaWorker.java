import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.nio.ByteBuffer;
import java.nio.ByteOrder;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.BitSet;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.locks.LockSupport;
import java.util.zip.CRC32C;
import org.HdrHistogram.Histogram;
import org.HdrHistogram.HistogramIterationValue;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.clients.admin.NewTopic;
import org.apache.kafka.clients.admin.OffsetSpec;
import org.apache.kafka.clients.producer.KafkaProducer;
import org.apache.kafka.clients.producer.ProducerRecord;
import org.apache.kafka.common.TopicPartition;
import org.apache.kafka.common.errors.TopicExistsException;
import org.apache.kafka.common.errors.UnknownTopicOrPartitionException;
import org.apache.kafka.common.serialization.ByteArraySerializer;

/**
 * Generates load with Kafka's Java client. It uses the same records, in-flight limit and JSON-lines protocol as the
 * harness's own worker (harness/worker/src/protocol.rs), which reads the records back afterwards.
 *
 * <p>Run: {@code java -cp 'libs/*' KafkaWorker.java}
 */
public final class KafkaWorker {
    private static final ObjectMapper JSON = new ObjectMapper();
    private static final long SAMPLE_NS = 500_000_000L;
    /** Timeout for draining the records in flight. The rest count as unacknowledged. */
    private static final long DRAIN_NS = 30_000_000_000L;
    /** How long brokers may take to open new partitions. */
    private static final long OPEN_NS = 60_000_000_000L;

    public static void main(String[] args) throws Exception {
        try {
            run(new BufferedReader(new InputStreamReader(System.in, StandardCharsets.UTF_8)));
            System.exit(0);
        } catch (Exception error) {
            Throwable cause = error instanceof ExecutionException ? error.getCause() : error;
            emit(JSON.createObjectNode().put("event", "failed").put("error", "Java client: " + cause));
            System.exit(1);
        }
    }

    private static void run(BufferedReader commands) throws Exception {
        Spec spec = new Spec(JSON.readTree(commands.readLine()));
        spec.createTopics(spec.topics);
        warmUp(spec);
        List<ProducerLoop> loops = new ArrayList<>();
        for (int id = 0; id < spec.producers; id++) {
            loops.add(new ProducerLoop(spec, id));
        }
        emit(JSON.createObjectNode().put("event", "ready"));
        if (!"go".equals(commands.readLine())) {
            return;
        }
        emit(load(spec, loops, true));
        // The broker has every acknowledged record, so "settle" has nothing to do.
        for (String line = commands.readLine(); "settle".equals(line); line = commands.readLine()) {
            emit(JSON.createObjectNode().put("event", "settled").put("seconds", 0.0));
        }
    }

    /**
     * Warms up this JVM, so that a short run does not measure its JIT compiler. Small records to a scratch topic
     * exercise the code without writing many bytes.
     */
    private static void warmUp(Spec spec) throws Exception {
        if (spec.warmupS <= 0) {
            return;
        }
        String topic = "warmup-" + spec.firstPartition + "-" + ProcessHandle.current().pid();
        Spec warm = new Spec(spec, topic);
        warm.createTopics(warm.topics);
        List<ProducerLoop> loops = new ArrayList<>();
        for (int id = 0; id < warm.producers; id++) {
            loops.add(new ProducerLoop(warm, id));
        }
        load(warm, loops, false);
        try (Admin admin = Admin.create(spec.clientConfig())) {
            admin.deleteTopics(List.of(topic)).all().get();
        }
    }

    /** Runs all producers to completion and returns the {@code drained} event. */
    private static ObjectNode load(Spec spec, List<ProducerLoop> loops, boolean samples) throws Exception {
        Clock clock = new Clock(spec);
        for (ProducerLoop loop : loops) {
            loop.start(clock);
        }
        long nextSample = clock.startNs + SAMPLE_NS;
        for (ProducerLoop loop : loops) {
            while (loop.isAlive()) {
                loop.join(TimeUnit.NANOSECONDS.toMillis(Math.max(1_000_000, nextSample - System.nanoTime())));
                if (System.nanoTime() >= nextSample) {
                    if (samples) {
                        emit(sample(clock, loops));
                    }
                    nextSample += SAMPLE_NS;
                }
            }
        }
        for (ProducerLoop loop : loops) {
            loop.close();
            if (loop.failure != null) {
                throw new IllegalStateException(loop.failure);
            }
        }
        return drained(clock, loops);
    }

    private static ObjectNode sample(Clock clock, List<ProducerLoop> loops) {
        ObjectNode event = JSON.createObjectNode().put("event", "sample");
        event.put("t_ms", (System.nanoTime() - clock.startNs) / 1_000_000);
        event.put("records", loops.stream().mapToLong(loop -> loop.ackedRecords).sum());
        return event.put("bytes", loops.stream().mapToLong(loop -> loop.ackedBytes).sum());
    }

    private static ObjectNode drained(Clock clock, List<ProducerLoop> loops) {
        long last = loops.stream().mapToLong(loop -> loop.lastAckNs).max().orElse(clock.startNs);
        ObjectNode event = JSON.createObjectNode().put("event", "drained");
        event.put("duration_s", (last - clock.startNs) / 1e9);
        event.put("records", loops.stream().mapToLong(loop -> loop.ackedRecords).sum());
        event.put("bytes", loops.stream().mapToLong(loop -> loop.ackedBytes).sum());
        event.put("rejected", loops.stream().mapToLong(loop -> loop.refused).sum());
        ArrayNode ackedSets = event.putArray("acked_sets");
        Histogram latencies = newHistogram();
        Histogram lateness = newHistogram();
        for (ProducerLoop loop : loops) {
            ackedSets.add(loop.ackedSet());
            latencies.add(loop.latencies);
            lateness.add(loop.lateness);
        }
        event.set("latencies", counts(latencies));
        event.set("lateness", counts(lateness));
        return event;
    }

    private static Histogram newHistogram() {
        return new Histogram(3_600_000_000_000L, 3);
    }

    private static ArrayNode counts(Histogram histogram) {
        ArrayNode list = JSON.createArrayNode();
        for (HistogramIterationValue bucket : histogram.recordedValues()) {
            list.addArray().add(bucket.getValueIteratedTo()).add(bucket.getCountAtValueIteratedTo());
        }
        return list;
    }

    private static synchronized void emit(ObjectNode event) throws IOException {
        System.out.println(JSON.writeValueAsString(event));
        System.out.flush();
    }

    /** The job that the harness sends. */
    private static final class Spec {
        final String endpoint;
        final List<String> topics = new ArrayList<>();
        final int producers;
        /** Brokers, with ids from 1. */
        final int nodes;
        final int firstPartition;
        final int replicas;
        final Map<String, String> topicConfig;
        final long windowBytes;
        final boolean oneInFlight;
        final int bytesMin;
        final int bytesMax;
        final double seconds;
        final long payloadBytes;
        final double ratePerS;
        final double openWarmupS;
        final double warmupS;
        final Map<String, Object> producerConfig = new HashMap<>();
        final Map<String, Object> clientConfig = new HashMap<>();

        Spec(JsonNode spec) {
            JsonNode setup = spec.required("setup");
            JsonNode job = spec.required("job");
            if (!"load".equals(job.required("kind").asText()) || job.path("tail").asBoolean()) {
                throw new IllegalArgumentException("this worker only produces; the harness reads back");
            }
            endpoint = setup.required("endpoint").asText();
            setup.required("topics").forEach(name -> topics.add(name.asText()));
            producers = setup.required("producers").asInt();
            nodes = setup.path("nodes").asInt(1);
            firstPartition = setup.path("first_partition").asInt(0);
            replicas = setup.required("replicas").asInt();
            boolean isSynced = setup.required("durability").asText().equals("synced");
            topicConfig = isSynced ? Map.of("flush.messages", "1") : Map.of();
            oneInFlight = setup.required("one_in_flight").asBoolean();
            windowBytes = oneInFlight ? 0 : setup.required("in_flight_bytes").asLong();
            bytesMin = job.required("record_bytes").required("min").asInt();
            bytesMax = job.required("record_bytes").required("max").asInt();
            seconds = job.path("seconds").asDouble(Double.POSITIVE_INFINITY);
            payloadBytes = job.path("payload_bytes").asLong(Long.MAX_VALUE);
            ratePerS = job.path("rate_per_s").asDouble(0);
            openWarmupS = job.path("warmup_s").asDouble(0);
            JsonNode settings = setup.required("settings");
            warmupS = settings.path("client_warmup_s").asDouble(4);
            configure(settings, setup.required("variant"));
        }

        /** The same client, closed loop, small records to one scratch topic. */
        Spec(Spec other, String topic) {
            endpoint = other.endpoint;
            topics.add(topic);
            producers = other.producers;
            nodes = other.nodes;
            firstPartition = other.firstPartition;
            replicas = other.replicas;
            topicConfig = other.topicConfig;
            oneInFlight = false;
            windowBytes = 1 << 20;
            bytesMin = 64;
            bytesMax = 128;
            seconds = other.warmupS;
            payloadBytes = Long.MAX_VALUE;
            ratePerS = 0;
            openWarmupS = 0;
            warmupS = 0;
            producerConfig.putAll(other.producerConfig);
            clientConfig.putAll(other.clientConfig);
        }

        private void configure(JsonNode settings, JsonNode variant) {
            clientConfig.put("bootstrap.servers", endpoint);
            flatten("", settings, clientConfig, "client.");
            producerConfig.putAll(clientConfig);
            // Matches the broker's limit: records of 1 MiB exceed the default.
            producerConfig.put("max.request.size", 16 << 20);
            flatten("", settings, producerConfig, "producer.");
            boolean vanilla = false;
            boolean idempotent = false;
            for (JsonNode word : variant) {
                vanilla |= word.asText().equals("vanilla");
                idempotent |= word.asText().equals("idempotent");
            }
            if (idempotent) {
                producerConfig.put("enable.idempotence", true);
            }
            if (oneInFlight && !vanilla) {
                // No second record can join a batch, so lingering only adds latency.
                producerConfig.put("linger.ms", 0);
            }
        }

        /** Nested tables become dotted names; keeps those that start with {@code prefix}. */
        private static void flatten(String path, JsonNode table, Map<String, Object> into, String prefix) {
            table.properties().forEach(field -> {
                String key = path + field.getKey();
                if (field.getValue().isObject()) {
                    flatten(key + ".", field.getValue(), into, prefix);
                } else if (key.startsWith(prefix)) {
                    into.put(key.substring(prefix.length()), field.getValue().asText());
                }
            });
        }

        Map<String, Object> clientConfig() {
            return clientConfig;
        }

        /** In a cluster, assigns leaders round-robin and places the other replicas on the following brokers. */
        private NewTopic newTopic(String name, int index) {
            if (nodes == 1) {
                return new NewTopic(name, 1, (short) 1);
            }
            List<Integer> brokers = new ArrayList<>();
            for (int next = 0; next < replicas; next++) {
                brokers.add((firstPartition + index + next) % nodes + 1);
            }
            return new NewTopic(name, Map.of(0, brokers));
        }

        void createTopics(List<String> names) throws Exception {
            try (Admin admin = Admin.create(clientConfig())) {
                List<NewTopic> topics = new ArrayList<>();
                names.forEach(name -> topics.add(newTopic(name, topics.size()).configs(topicConfig)));
                for (var result : admin.createTopics(topics).values().values()) {
                    try {
                        result.get();
                    } catch (ExecutionException error) {
                        if (!(error.getCause() instanceof TopicExistsException)) {
                            throw error;
                        }
                    }
                }
                // Query the leaders: a batch sent before they have opened the partition is rejected and retried out of
                // order.
                Map<TopicPartition, OffsetSpec> ends = new HashMap<>();
                names.forEach(name -> ends.put(new TopicPartition(name, 0), OffsetSpec.latest()));
                long deadline = System.nanoTime() + OPEN_NS;
                while (!leadersReady(admin, ends, deadline)) {
                    Thread.sleep(20);
                }
            }
        }

        /** Returns true once every leader has opened its partition. */
        private static boolean leadersReady(Admin admin, Map<TopicPartition, OffsetSpec> ends, long deadline)
                throws Exception {
            try {
                admin.listOffsets(ends).all().get();
                return true;
            } catch (ExecutionException error) {
                boolean isEarly = error.getCause() instanceof UnknownTopicOrPartitionException;
                if (!isEarly || System.nanoTime() >= deadline) {
                    throw error;
                }
                return false;
            }
        }
    }

    /** The start, end and remaining volume of the load, shared by all producers. */
    private static final class Clock {
        /** Producers take a fixed volume in portions of this size, so that they all finish together. */
        private static final long PORTION_BYTES = 256 << 10;

        final long startNs = System.nanoTime();
        final long endNs;
        private final AtomicLong bytesLeft;

        Clock(Spec spec) {
            endNs = Double.isInfinite(spec.seconds) ? Long.MAX_VALUE : startNs + (long) (spec.seconds * 1e9);
            bytesLeft = new AtomicLong(spec.payloadBytes);
        }

        boolean isOver() {
            return endNs != Long.MAX_VALUE && System.nanoTime() >= endNs;
        }

        /** Takes a portion that fits the record, or the remainder. Returns 0 once the volume is used up. */
        long takePortion(int recordBytes) {
            long portion = Math.max(PORTION_BYTES, recordBytes);
            long before = bytesLeft.getAndUpdate(left -> Math.max(0, left - portion));
            return Math.min(before, portion);
        }
    }

    /** One producer. Its thread sends records, and the client's I/O thread reports acknowledgements. */
    private static final class ProducerLoop {
        /** In a windowed closed loop, one in this many records is timed. */
        private static final int SAMPLE_STRIDE = 64;
        private static final int SAMPLES = 8192;
        /** Open loop: bound on what the client may hold unacknowledged. */
        private static final long OPEN_LOOP_BYTES_MAX = 64 << 20;

        private final Spec spec;
        private final int id;
        private final KafkaProducer<byte[], byte[]> producer;
        private final Pool pool;
        private final Header[] headers;
        private final String[] names;
        private final int stride;
        private final long[] sentAtNs = new long[SAMPLES];
        private final AtomicLong inFlightBytes = new AtomicLong();
        private final AtomicLong inFlightRecords = new AtomicLong();
        private final BitSet acked = new BitSet();
        private Clock clock;
        private Thread thread;
        private long nextSequence;
        /** The sender waits until no more than this is in flight; -1: it does not wait. */
        private volatile long wakeAtBytes = -1;

        final Histogram latencies = newHistogram();
        final Histogram lateness = newHistogram();
        volatile long ackedRecords;
        volatile long ackedBytes;
        volatile long refused;
        volatile long lastAckNs;
        volatile String failure;

        ProducerLoop(Spec spec, int id) {
            this.spec = spec;
            this.id = id;
            stride = spec.oneInFlight ? 1 : SAMPLE_STRIDE;
            ByteArraySerializer bytes = new ByteArraySerializer();
            producer = new KafkaProducer<>(spec.producerConfig, bytes, bytes);
            pool = new Pool(id, spec.bytesMin, spec.bytesMax);
            int topics = spec.topics.size();
            int mine = id >= topics ? 1 : (topics - id + spec.producers - 1) / spec.producers;
            headers = new Header[mine];
            names = new String[mine];
            for (int slot = 0; slot < mine; slot++) {
                names[slot] = spec.topics.get(id % topics + slot * spec.producers);
                headers[slot] = new Header(id, names[slot]);
                producer.partitionsFor(names[slot]); // Metadata is there before the clock starts.
            }
        }

        void start(Clock clock) {
            this.clock = clock;
            lastAckNs = clock.startNs;
            thread = new Thread(this::work, "producer-" + id);
            thread.start();
        }

        boolean isAlive() {
            return thread.isAlive();
        }

        void join(long millis) throws InterruptedException {
            thread.join(millis);
        }

        void close() {
            producer.close(java.time.Duration.ZERO);
        }

        private void work() {
            try {
                if (spec.ratePerS > 0) {
                    runOpen();
                } else {
                    runClosed();
                }
                drain();
            } catch (RuntimeException error) {
                failure = error.toString();
            }
        }

        /** Sends the next record as soon as it fits into the window. */
        private void runClosed() {
            long portion = 0;
            for (;;) {
                int bytes = pool.recordBytes(nextSequence);
                awaitWindow(bytes);
                if (portion <= 0 && (portion = clock.takePortion(bytes)) == 0) {
                    return;
                }
                portion -= bytes;
                if (nextSequence % stride == 0) {
                    sentAtNs[(int) (nextSequence / stride % SAMPLES)] = System.nanoTime();
                }
                send(bytes);
                if ((stride == 1 || nextSequence % SAMPLE_STRIDE == 0) && clock.isOver()) {
                    return;
                }
            }
        }

        /** Waits until the record fits into the window; one record always fits into an empty one. */
        private void awaitWindow(int bytes) {
            long limit = Math.max(0, spec.windowBytes - bytes);
            if (inFlightBytes.get() <= limit) {
                return;
            }
            // Wake up when the window is half empty: a context switch per acknowledgement would cost too much.
            long wakeAt = Math.min(limit, spec.windowBytes / 2);
            wakeAtBytes = wakeAt;
            while (inFlightBytes.get() > wakeAt && !clock.isOver()) {
                LockSupport.parkNanos(this, 100_000_000L);
            }
            wakeAtBytes = -1;
            while (inFlightBytes.get() > limit && !clock.isOver()) {
                LockSupport.parkNanos(this, 1_000_000L);
            }
        }

        /** Every record goes out at its time, or as soon after it as the client takes it. */
        private void runOpen() {
            long warmupNs = (long) (spec.openWarmupS * 1e9);
            while (!clock.isOver()) {
                long dueNs = dueAfterNs(nextSequence);
                long lateNs = System.nanoTime() - clock.startNs - dueNs;
                if (lateNs < 0) {
                    LockSupport.parkNanos(-lateNs);
                } else if (inFlightBytes.get() >= OPEN_LOOP_BYTES_MAX) {
                    LockSupport.parkNanos(1_000_000L);
                } else {
                    if (dueNs >= warmupNs) {
                        lateness.recordValue(lateNs);
                    }
                    send(pool.recordBytes(nextSequence));
                }
            }
        }

        private long dueAfterNs(long sequenceNumber) {
            return (long) ((sequenceNumber * (double) spec.producers + id) / spec.ratePerS * 1e9);
        }

        private void send(int bytes) {
            long sequenceNumber = nextSequence++;
            int slot = (int) (sequenceNumber % headers.length);
            // The client copies the bytes into its batch before `send` returns.
            byte[] record = pool.record(sequenceNumber, sequenceNumber / headers.length, headers[slot]);
            inFlightBytes.addAndGet(bytes);
            inFlightRecords.incrementAndGet();
            producer.send(new ProducerRecord<>(names[slot], 0, null, record),
                    (metadata, error) -> complete(sequenceNumber, bytes, error == null));
        }

        /** Records an outcome. Called only by the client's I/O thread, the sole writer of these counters. */
        private void complete(long sequenceNumber, int bytes, boolean ok) {
            long now = System.nanoTime();
            if (ok) {
                acked.set((int) sequenceNumber);
                ackedRecords = ackedRecords + 1;
                ackedBytes = ackedBytes + bytes;
                time(sequenceNumber, now);
            } else {
                refused = refused + 1;
            }
            lastAckNs = now;
            inFlightRecords.decrementAndGet();
            long left = inFlightBytes.addAndGet(-bytes);
            if (left <= wakeAtBytes) {
                wakeAtBytes = -1;
                LockSupport.unpark(thread);
            }
        }

        private void time(long sequenceNumber, long now) {
            if (spec.ratePerS > 0) {
                long dueNs = dueAfterNs(sequenceNumber);
                if (dueNs >= spec.openWarmupS * 1e9) {
                    latencies.recordValue(Math.max(0, now - clock.startNs - dueNs));
                }
            } else if (sequenceNumber % stride == 0) {
                latencies.recordValue(Math.max(0, now - sentAtNs[(int) (sequenceNumber / stride % SAMPLES)]));
            }
        }

        private void drain() {
            long deadline = System.nanoTime() + DRAIN_NS;
            producer.flush();
            while (inFlightRecords.get() > 0 && System.nanoTime() < deadline) {
                LockSupport.parkNanos(1_000_000L);
            }
        }

        /** Returns what the harness must verify: the number of records sent, and the acknowledged ranges. */
        ObjectNode ackedSet() {
            ObjectNode claim = JSON.createObjectNode().put("producer", id).put("sent", nextSequence);
            ArrayNode ranges = claim.putArray("acked");
            for (int start = acked.nextSetBit(0); start >= 0;) {
                int end = acked.nextClearBit(start);
                ranges.addArray().add(start).add(end);
                start = acked.nextSetBit(end);
            }
            return claim;
        }
    }

    /** Writes producer, sequence number and checksum into a record. See harness/worker/src/record.rs. */
    private static final class Header {
        static final int BYTES = 16;

        private final int producer;
        private final byte[] scratch;
        private final ByteBuffer tail;
        private final CRC32C crc = new CRC32C();

        Header(int producer, String topic) {
            this.producer = producer;
            byte[] name = topic.getBytes(StandardCharsets.UTF_8);
            scratch = java.util.Arrays.copyOf(name, name.length + BYTES);
            tail = ByteBuffer.wrap(scratch, name.length, BYTES).slice().order(ByteOrder.LITTLE_ENDIAN);
        }

        void write(ByteBuffer record, long sequence, int bodyCrc) {
            tail.putInt(0, producer).putLong(4, sequence).putInt(12, bodyCrc);
            crc.reset();
            crc.update(scratch);
            record.putInt(0, producer).putLong(4, sequence).putInt(12, (int) crc.getValue());
        }
    }

    /** Prepared records of one producer: bodies that do not compress, sizes spread evenly. */
    private static final class Pool {
        private static final int BYTES_MAX = 8 << 20;
        private static final int RECORDS = 1024;

        private final byte[][] records;
        private final ByteBuffer[] views;
        private final int[] bodyCrcs;

        Pool(int producer, int bytesMin, int bytesMax) {
            java.util.Random random = new java.util.Random(producer + 1L);
            int count = Math.max(4, Math.min(RECORDS, BYTES_MAX / bytesMax));
            long span = bytesMax - bytesMin + 1L;
            List<byte[]> made = new ArrayList<>();
            for (int index = 0; index < count; index++) {
                // Stratified sizes instead of random ones give every pool the same mean.
                byte[] record = new byte[bytesMin + (int) ((index * 2L + 1) * span / (count * 2L))];
                random.nextBytes(record);
                made.add(record);
            }
            java.util.Collections.shuffle(made, random);
            records = made.toArray(byte[][]::new);
            views = new ByteBuffer[count];
            bodyCrcs = new int[count];
            for (int index = 0; index < count; index++) {
                views[index] = ByteBuffer.wrap(records[index]).order(ByteOrder.LITTLE_ENDIAN);
                CRC32C crc = new CRC32C();
                crc.update(records[index], Header.BYTES, records[index].length - Header.BYTES);
                bodyCrcs[index] = (int) crc.getValue();
            }
        }

        int recordBytes(long sequenceNumber) {
            return records[(int) (sequenceNumber % records.length)].length;
        }

        byte[] record(long sequenceNumber, long sequence, Header header) {
            int index = (int) (sequenceNumber % records.length);
            header.write(views[index], sequence, bodyCrcs[index]);
            return records[index];
        }
    }
}
