package redlockd;

import static org.assertj.core.api.Assertions.assertThat;
import static redlockd.Durations.SECOND;

import org.junit.jupiter.api.Test;

class LeaseClockTest {
  private long monotonic = 5 * SECOND;
  private long wall = 1000 * SECOND;
  private long uptime = 7 * SECOND;

  @Test
  void countsSuspensionsButNotClockSteps() {
    LeaseClock clock = new LeaseClock(() -> monotonic, () -> wall, () -> uptime);
    wall += 60 * SECOND;
    assertThat(clock.read()).isZero();
    wall -= 90 * SECOND;
    assertThat(clock.read()).isZero();
    monotonic += SECOND;
    wall += 31 * SECOND;
    uptime += 31 * SECOND;
    assertThat(clock.read()).isEqualTo(31 * SECOND);
  }

  @Test
  void countsForwardJumpsIfTheUptimeIsUnknown() {
    LeaseClock clock = new LeaseClock(() -> monotonic, () -> wall, () -> -1);
    wall += 60 * SECOND;
    assertThat(clock.read()).isEqualTo(60 * SECOND);
    wall -= 60 * SECOND;
    assertThat(clock.read()).isEqualTo(60 * SECOND);
  }
}
