import io.netty.channel.EventLoopGroup;
import io.netty.channel.nio.NioEventLoopGroup;
import java.util.ArrayList;
import java.util.List;
import org.redisson.Redisson;
import org.redisson.RedissonRedLock;
import org.redisson.api.RLock;
import org.redisson.api.RedissonClient;
import org.redisson.config.Config;

/** The side of the Java worker that uses Redisson's RedLock, which ignores a failed release. */
// Redisson has deprecated RedLock, but has no other lock that needs only a quorum of servers.
@SuppressWarnings("deprecation")
final class RedissonWorker {
  private RedissonWorker() {}

  public static void main(String[] arguments) {
    // By default, each of the five clients would start 32 I/O threads of its own.
    EventLoopGroup threads = new NioEventLoopGroup(Runtime.getRuntime().availableProcessors());
    List<RedissonClient> nodes = new ArrayList<>();
    for (String port : List.of(arguments).subList(1, arguments.length)) {
      Config config = new Config().setEventLoopGroup(threads);
      config.setLockWatchdogTimeout(Worker.TTL_SECONDS * 1000L);
      config.useSingleServer().setAddress("redis://127.0.0.1:" + port);
      nodes.add(Redisson.create(config));
    }
    Worker.serve(
        (name, work) -> {
          RLock lock =
              new RedissonRedLock(
                  nodes.stream().map(node -> node.getLock(name)).toArray(RLock[]::new));
          if (!lock.tryLock()) {
            return false;
          }
          work.accept(0);
          lock.unlock();
          return true;
        });
  }
}
