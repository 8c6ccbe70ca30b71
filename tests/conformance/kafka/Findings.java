import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Optional;
import java.util.Set;
import java.util.TreeSet;
import java.util.regex.Pattern;

/** What the fixture has observed during the current test. It can overrule the test's own result. */
public class Findings {
    private static final int MAX_DIFFERENCES = 500;
    /** These methods catch a failed assertion, or expect one, so it has to be thrown. */
    private static final Pattern CATCHES = Pattern.compile("(?i).*(retry|until|waitFor|assertThrows).*");
    private static final Pattern ERROR_TEXT = Pattern.compile("errorMessage=(null|'.*?'(?=, \\w+=|\\)))");
    private static volatile Findings current = new Findings();

    private final List<String> differences = new ArrayList<>();
    private final Set<String> notes = new TreeSet<>();
    private final Set<String> ignoredSettings = new TreeSet<>();
    private boolean onlyTextsDiffer = true;
    private boolean usedInternals;
    private boolean nodeExited;
    private boolean hadCluster;

    static Findings current() {
        return current;
    }

    static void reset() {
        current = new Findings();
    }

    /**
     * Records a failed `assertEquals`, and returns true if the test may continue. It then fails at its end. Otherwise
     * a known difference, such as an error's text, would hide all that the test checks after it.
     */
    public static boolean defer(Object expected, Object actual) {
        List<StackTraceElement> stack = Arrays.asList(new Throwable().getStackTrace());
        boolean inTestThread = stack.stream().anyMatch(frame -> frame.getClassName().equals("Launcher"));
        if (!inTestThread || stack.stream().anyMatch(frame -> CATCHES.matcher(frame.getMethodName()).matches())) {
            return false;
        }
        List<String> callers = stack.stream().filter(frame -> frame.getClassName().contains("kafka."))
            .map(frame -> frame.getFileName() + ":" + frame.getLineNumber()).distinct().limit(3).toList();
        return current.add(callers, String.valueOf(expected), String.valueOf(actual));
    }

    private synchronized boolean add(List<String> callers, String expected, String actual) {
        Launcher.OUT.println("DIFFERENCE at " + callers + "\n  Kafka:  " + expected + "\n  Walrus: " + actual);
        differences.add("expected <" + expected + "> but was <" + actual + "> at " + callers);
        onlyTextsDiffer &= !expected.equals(actual) && withoutTexts(expected).equals(withoutTexts(actual));
        return differences.size() < MAX_DIFFERENCES;
    }

    /** A value of several words that begins with a letter, and is no structure, is taken for an error's text. */
    private static String withoutTexts(String value) {
        boolean isSentence = value.matches("(?s)[A-Za-z_'`][\\w.'`-]*:? .*\\w+ \\w+.*");
        return isSentence ? "" : ERROR_TEXT.matcher(value).replaceAll("");
    }

    synchronized void note(String note) {
        notes.add(note);
    }

    synchronized void ignoreSetting(String setting) {
        ignoredSettings.add(setting);
    }

    synchronized void useInternals(String path) {
        usedInternals = true;
        notes.add("uses Kafka's internals: " + path);
    }

    synchronized void nodeExited(int node) {
        nodeExited = true;
        notes.add("node " + node + " exited");
    }

    synchronized void createCluster() {
        hadCluster = true;
    }

    synchronized boolean hadCluster() {
        return hadCluster;
    }

    /** Returns true if the test fails whatever its own result is. */
    synchronized boolean differ() {
        return nodeExited || !differences.isEmpty();
    }

    synchronized boolean usedInternals() {
        return usedInternals;
    }

    synchronized String ignoredSettings() {
        return String.join(" ", ignoredSettings);
    }

    /** Returns the reason of a verdict. `error` is what ended the test. */
    synchronized String describe(Optional<Throwable> error) {
        List<String> parts = new ArrayList<>(notes);
        if (!differences.isEmpty()) {
            boolean nothingElse = onlyTextsDiffer && error.isEmpty();
            String summary = nothingElse ? "only error texts differ" : differences.size() + " assertions failed";
            parts.add(summary + ", first: " + differences.get(0));
        }
        error.ifPresent(cause -> parts.add(cause.toString()));
        return String.join("; ", parts);
    }
}
