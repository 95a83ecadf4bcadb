import java.util.LinkedHashMap;
import org.junit.runner.Description;
import org.junit.runner.JUnitCore;
import org.junit.runner.notification.Failure;
import org.junit.runner.notification.RunListener;

/** Runs the named JUnit classes, and prints `outcome TEST passed`, `outcome TEST skipped` or `outcome TEST EXCEPTION` for each test. */
public class Outcomes extends RunListener {
  private final LinkedHashMap<String, String> outcomes = new LinkedHashMap<>();

  public static void main(String[] classes) throws Exception {
    var listener = new Outcomes();
    var junit = new JUnitCore();
    junit.addListener(listener);
    for (var name : classes) {
      junit.run(Class.forName(name));
    }
    listener.outcomes.forEach((test, outcome) -> System.out.println("outcome " + test + " " + outcome));
    // The tests leave threads running.
    System.exit(0);
  }

  @Override
  public void testFinished(Description test) {
    record(test, "passed");
  }

  @Override
  public void testIgnored(Description test) {
    record(test, "skipped");
  }

  @Override
  public void testAssumptionFailure(Failure failure) {
    record(failure.getDescription(), "skipped");
  }

  @Override
  public void testFailure(Failure failure) {
    System.out.println(failure.getTrace());
    record(failure.getDescription(), failure.getException().toString().replace('\n', ' '));
  }

  /** Keeps the first outcome: JUnit also finishes a test that has failed. */
  private void record(Description test, String outcome) {
    outcomes.putIfAbsent(test.isTest() ? test.getMethodName() : test.getClassName(), outcome);
  }
}
