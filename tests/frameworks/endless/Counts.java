import java.io.File;
import java.util.List;
import org.apache.flink.api.common.functions.MapFunction;
import org.apache.flink.api.common.state.CheckpointListener;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.streaming.api.checkpoint.ListCheckpointed;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;

/** Counts a stream without end, and keeps the count in Flink's checkpoints. */
public class Counts implements MapFunction<Long, Long>, ListCheckpointed<Long>, CheckpointListener {
    private long count;
    private long saved;

    public Long map(Long number) throws Exception {
        Thread.sleep(100);
        return ++count;
    }

    public List<Long> snapshotState(long id, long time) {
        saved = count;
        return List.of(count);
    }

    public void notifyCheckpointComplete(long id) {
        if (saved > 0) System.out.println("has saved step " + saved);
    }

    public void restoreState(List<Long> state) {
        count = state.get(0);
        System.out.println("starts at step " + count);
    }

    public static void main(String[] arguments) throws Exception {
        var settings = new Configuration();
        settings.setString("execution.checkpointing.dir", new File("out").toURI().toString());
        var environment = StreamExecutionEnvironment.getExecutionEnvironment(settings).enableCheckpointing(1_000);
        environment.fromSequence(1, 1_000_000).map(new Counts());
        environment.execute("counts");
    }
}
