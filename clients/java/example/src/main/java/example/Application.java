package example;

import net.javacrumbs.shedlock.core.LockProvider;
import net.javacrumbs.shedlock.spring.annotation.EnableSchedulerLock;
import org.springframework.boot.SpringApplication;
import org.springframework.boot.autoconfigure.SpringBootApplication;
import org.springframework.context.annotation.Bean;
import org.springframework.scheduling.annotation.EnableScheduling;
import redlockd.LockClient;
import redlockd.shedlock.RedlockdLockProvider;

/** An application whose scheduled jobs are locked through the proxies in REDLOCKD_SERVER. */
@SpringBootApplication
@EnableScheduling
@EnableSchedulerLock(defaultLockAtMostFor = "1h")
public class Application {
  /** Runs the application. */
  public static void main(String[] arguments) {
    SpringApplication.run(Application.class, arguments);
  }

  @Bean
  LockClient lockClient() {
    return LockClient.fromEnv();
  }

  @Bean
  LockProvider lockProvider(LockClient client) {
    return new RedlockdLockProvider(client);
  }
}
