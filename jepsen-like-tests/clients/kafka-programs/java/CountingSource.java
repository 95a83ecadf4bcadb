import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import org.apache.kafka.common.config.ConfigDef;
import org.apache.kafka.connect.connector.Task;
import org.apache.kafka.connect.data.Schema;
import org.apache.kafka.connect.source.ExactlyOnceSupport;
import org.apache.kafka.connect.source.SourceConnector;
import org.apache.kafka.connect.source.SourceRecord;
import org.apache.kafka.connect.source.SourceTask;

/** A source connector that writes 0, 1, 2 and so on to the topic `numbers`, and resumes at its stored offset. */
public final class CountingSource extends SourceConnector {
  private static final Map<String, String> SOURCE = Map.of("source", "numbers");

  @Override
  public String version() {
    return "1";
  }

  @Override
  public ConfigDef config() {
    return new ConfigDef();
  }

  @Override
  public ExactlyOnceSupport exactlyOnceSupport(Map<String, String> settings) {
    return ExactlyOnceSupport.SUPPORTED;
  }

  @Override
  public Class<? extends Task> taskClass() {
    return Counter.class;
  }

  @Override
  public List<Map<String, String>> taskConfigs(int maxTasks) {
    return List.of(Map.of());
  }

  @Override
  public void start(Map<String, String> settings) {}

  @Override
  public void stop() {}

  /** The connector's only task. It writes about 200 numbers a second. */
  public static final class Counter extends SourceTask {
    private long next;

    @Override
    public String version() {
      return "1";
    }

    @Override
    public void start(Map<String, String> settings) {
      Map<String, Object> offset = context.offsetStorageReader().offset(SOURCE);
      next = offset == null ? 0 : ((Number) offset.get("next")).longValue();
    }

    @Override
    public List<SourceRecord> poll() throws InterruptedException {
      Thread.sleep(50);
      List<SourceRecord> records = new ArrayList<>();
      for (long end = next + 10; next < end; next++) {
        records.add(new SourceRecord(SOURCE, Map.of("next", next + 1), "numbers", Schema.STRING_SCHEMA, "" + next));
      }
      return records;
    }

    @Override
    public void stop() {}
  }
}
