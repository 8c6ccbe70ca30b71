import static org.junit.platform.engine.discovery.DiscoverySelectors.selectClass;

import java.io.PrintStream;
import java.util.Optional;
import java.util.regex.Pattern;
import org.junit.jupiter.api.extension.ConditionEvaluationResult;
import org.junit.jupiter.api.extension.ExecutionCondition;
import org.junit.jupiter.api.extension.ExtensionContext;
import org.junit.platform.engine.TestExecutionResult;
import org.junit.platform.engine.support.descriptor.MethodSource;
import org.junit.platform.launcher.TestExecutionListener;
import org.junit.platform.launcher.TestIdentifier;
import org.junit.platform.launcher.core.LauncherDiscoveryRequestBuilder;
import org.junit.platform.launcher.core.LauncherFactory;

/**
 * Runs one of Kafka's test classes. The arguments are its name, and a regular expression that the names of the wanted
 * tests match. A name has the form `Class.method#invocation`.
 *
 * <p>For each test it prints `VERDICT`, the name, `pass`, `fail` or `skip`, the reason, and the broker settings that
 * had no effect, separated by tabs. Its last line is `FINISHED`. Without the property `walrus`, the tests start
 * Kafka's own brokers.
 */
public class Launcher implements TestExecutionListener, ExecutionCondition {
    /** The reason of a test that is left out without a verdict. */
    static final String UNWANTED = "not wanted";
    /** The tests of Kafka's tools replace `System.out`. */
    static final PrintStream OUT = System.out;
    private static final Pattern INVOCATION = Pattern.compile("invocation:(#\\d+)");
    private static Pattern wanted;
    /** Kafka has users even without logins. Walrus has them only in secure mode. */
    static boolean managesUsers;

    public static void main(String[] args) throws Exception {
        wanted = Pattern.compile(args[1]);
        if (System.getProperty("walrus") != null) Wire.learnVersions();
        managesUsers = args[0].endsWith("AlterUserScramCredentialsRequestTest");
        // The other extensions belong to Kafka's newer framework, whose check for leaked threads fails the older tests.
        boolean older = Class.forName("kafka.server.QuorumTestHarness").isAssignableFrom(Class.forName(args[0]));
        var request = LauncherDiscoveryRequestBuilder.request().selectors(selectClass(args[0]))
            .configurationParameter("junit.jupiter.extensions.autodetection.enabled", "true")
            .configurationParameter("junit.jupiter.extensions.autodetection.include", older ? "Launcher" : "*");
        LauncherFactory.create().execute(request.build(), new Launcher());
        OUT.println("FINISHED");
        System.exit(0);
    }

    @Override
    public ConditionEvaluationResult evaluateExecutionCondition(ExtensionContext context) {
        String id = context.getUniqueId();
        boolean isTest = id.contains("invocation:") || id.contains("[method:");
        if (!isTest) return ConditionEvaluationResult.enabled("");
        String name = name(context.getRequiredTestClass(), context.getRequiredTestMethod().getName(), id);
        return wanted.matcher(name).matches()
            ? ConditionEvaluationResult.enabled("") : ConditionEvaluationResult.disabled(UNWANTED);
    }

    @Override
    public void executionStarted(TestIdentifier test) {
        Findings.reset();
        if (test.isTest()) OUT.println("=== " + name(test) + " " + test.getDisplayName());
    }

    @Override
    public void executionSkipped(TestIdentifier test, String reason) {
        if (!reason.equals(UNWANTED) && wanted.matcher(name(test)).matches()) {
            print(test, "skip", "disabled by Kafka: " + reason, "");
        }
    }

    @Override
    public void executionFinished(TestIdentifier test, TestExecutionResult result) {
        Optional<Throwable> error = result.getThrowable();
        // A class or method that fails outside its tests gets a verdict of its own.
        // A test that has failed may leave its client's threads behind, and has its verdict already.
        if (!test.isTest() && error.stream().allMatch(cause -> cause.toString().contains("unexpected threads"))) return;
        Findings findings = Findings.current();
        error.ifPresent(cause -> cause.printStackTrace(OUT));
        String ignored = findings.ignoredSettings();
        if (findings.differ()) {
            print(test, "fail", findings.describe(error), ignored);
        } else if (error.isEmpty() && !findings.hadCluster() && System.getProperty("walrus") != null) {
            // Some classes have unit tests too, which say nothing about the broker.
            print(test, "skip", "needs no broker", ignored);
        } else if (error.isEmpty()) {
            print(test, "pass", "", ignored);
        } else {
            boolean skipped = result.getStatus() == TestExecutionResult.Status.ABORTED || findings.usedInternals();
            print(test, skipped ? "skip" : "fail", findings.describe(error), ignored);
        }
    }

    private static void print(TestIdentifier test, String verdict, String reason, String ignored) {
        OUT.println("\n" + String.join("\t", "VERDICT", name(test), verdict, reason.replaceAll("\\s+", " "),
            ignored.replaceAll("\\s+", " ")));
    }

    private static String name(TestIdentifier test) {
        return test.getSource().orElse(null) instanceof MethodSource source
            ? name(source.getJavaClass(), source.getMethodName(), test.getUniqueId()) : test.getDisplayName();
    }

    private static String name(Class<?> type, String method, String id) {
        var invocation = INVOCATION.matcher(id);
        return type.getSimpleName() + "." + method + (invocation.find() ? invocation.group(1) : "");
    }
}
