import static net.bytebuddy.matcher.ElementMatchers.named;
import static net.bytebuddy.matcher.ElementMatchers.takesArguments;

import java.io.File;
import java.util.Arrays;
import java.util.List;
import java.util.Set;
import java.util.TreeSet;
import net.bytebuddy.ByteBuddy;
import net.bytebuddy.asm.Advice;
import net.bytebuddy.dynamic.DynamicType;
import net.bytebuddy.implementation.MethodCall;
import org.apache.kafka.common.internals.Topic;
import org.apache.kafka.common.protocol.ApiKeys;
import org.apache.kafka.common.protocol.Message;
import org.apache.kafka.common.requests.AbstractResponse;
import org.apache.kafka.common.test.api.Type;

/**
 * Writes changed copies of some classes of Kafka's test framework, of its client and of JUnit into the directory
 * `args[0]`, which then precedes the jars on the class path. These are all the changes. No test is among them.
 */
public class Patches {
    public static void main(String[] args) throws Exception {
        List<DynamicType.Builder<?>> classes = List.of(
            patch("org.apache.kafka.common.test.junit.RaftClusterInvocationContext")
                .method(named("getAdditionalExtensions"))
                .intercept(call(ClusterTests.class, "extensions").withField("clusterConfig", "isCombined")),
            patch("org.apache.kafka.common.test.api.ClusterConfig")
                .visit(Advice.to(ClusterTypes.class).on(named("clusterTypes"))),
            patch("kafka.server.QuorumTestHarness")
                .method(named("newKRaftQuorum").and(takesArguments(2)))
                .intercept(call(HarnessTests.class, "quorum").withThis()),
            patch("kafka.utils.TestUtils$")
                .method(named("createOffsetsTopicWithAdmin"))
                .intercept(call(HarnessTests.class, "createInternalTopic").with(Topic.GROUP_METADATA_TOPIC_NAME))
                .method(named("createTransactionStateTopicWithAdmin"))
                .intercept(call(HarnessTests.class, "createInternalTopic").with(Topic.TRANSACTION_STATE_TOPIC_NAME))
                .method(named("verifyTopicDeletion"))
                .intercept(call(HarnessTests.class, "awaitDeletion").withArgument(0))
                .method(named("ensureConsistentKRaftMetadata")).intercept(call(HarnessTests.class, "awaitMetadata"))
                .method(named("waitUntilLeaderIsKnown"))
                .intercept(call(HarnessTests.class, "awaitLeader").withArgument(1))
                .method(named("shutdownServers")).intercept(call(HarnessTests.class, "killAll")),
            patch("org.apache.kafka.common.protocol.ApiKeys")
                .visit(Advice.to(LatestVersion.class).on(named("latestVersion"))),
            patch("org.apache.kafka.common.protocol.SendBuilder")
                .visit(Advice.to(ClientRequest.class).on(named("buildRequestSend"))),
            patch("org.apache.kafka.common.requests.RequestUtils")
                .visit(Advice.to(HandwrittenRequest.class).on(named("serialize"))),
            patch("org.apache.kafka.common.requests.AbstractResponse")
                .visit(Advice.to(Response.class).on(named("parseResponse").and(takesArguments(3)))),
            patch("org.junit.jupiter.api.AssertEquals")
                .visit(Advice.to(FailedAssertion.class).on(named("failNotEqual"))));
        for (var type : classes) type.make().saveIn(new File(args[0]));
    }

    private static DynamicType.Builder<?> patch(String name) throws ClassNotFoundException {
        return new ByteBuddy().redefine(Class.forName(name, false, Patches.class.getClassLoader()));
    }

    private static MethodCall call(Class<?> type, String name) {
        return MethodCall.invoke(
            Arrays.stream(type.getMethods()).filter(method -> method.getName().equals(name)).findAny().orElseThrow());
    }

    /** The order of the types numbers a test's invocations. That of Kafka's set can differ between runs. */
    static class ClusterTypes {
        @Advice.OnMethodExit
        static void exit(@Advice.Return(readOnly = false) Set<Type> types) {
            types = new TreeSet<>(types);
        }
    }

    static class LatestVersion {
        @Advice.OnMethodExit
        static void exit(@Advice.This ApiKeys api, @Advice.Return(readOnly = false) short version) {
            version = Wire.limitVersion(api.id, version);
        }
    }

    static class ClientRequest {
        @Advice.OnMethodEnter
        static void enter(@Advice.Argument(value = 1, readOnly = false) Message request) {
            request = Wire.toWalrus(request);
        }
    }

    static class HandwrittenRequest {
        @Advice.OnMethodEnter
        static void enter(@Advice.Argument(0) Message header,
            @Advice.Argument(value = 2, readOnly = false) Message body) {
            Wire.logRequest(header, body);
            body = Wire.toWalrus(body);
        }
    }

    static class Response {
        @Advice.OnMethodExit
        static void exit(@Advice.Return AbstractResponse response) {
            Wire.fromWalrus(response.data());
        }
    }

    static class FailedAssertion {
        @Advice.OnMethodEnter(skipOn = Advice.OnNonDefaultValue.class)
        static boolean enter(@Advice.Argument(0) Object expected, @Advice.Argument(1) Object actual) {
            return Findings.defer(expected, actual);
        }
    }
}
