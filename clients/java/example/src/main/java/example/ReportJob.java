package example;

import net.javacrumbs.shedlock.spring.annotation.SchedulerLock;
import org.springframework.scheduling.annotation.Scheduled;
import org.springframework.stereotype.Component;

/** A job that fires on every instance every five seconds, and runs on one of them. */
@Component
public class ReportJob {
  /** Works for a second, and prints the start and end times in milliseconds. */
  @Scheduled(cron = "*/5 * * * * *")
  @SchedulerLock(name = "report", lockAtLeastFor = "3s")
  public void run() throws InterruptedException {
    long start = System.currentTimeMillis();
    System.out.println("report started " + start);
    Thread.sleep(1000);
    System.out.println("report finished " + start + " " + System.currentTimeMillis());
  }
}
