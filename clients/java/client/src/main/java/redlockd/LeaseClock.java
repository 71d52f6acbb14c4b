package redlockd;

import static redlockd.Durations.MILLISECOND;
import static redlockd.Durations.SECOND;

import java.io.FileInputStream;
import java.io.IOException;
import java.io.InputStream;
import java.nio.charset.StandardCharsets;
import java.util.function.LongSupplier;

/**
 * A monotonic clock that keeps running while the host is suspended.
 *
 * <p>{@link System#nanoTime} stops during a suspension, while leases still expire. A suspension
 * shows as a jump of the wall clock. On Linux, the uptime then distinguishes it from a clock step.
 * Other systems count every forward jump as a suspension, which can only shorten a lease.
 */
final class LeaseClock {
  /** The smallest jump that is not attributed to the resolution of the clocks. */
  private static final long MIN_JUMP = 50 * MILLISECOND;

  private static final LeaseClock SYSTEM =
      new LeaseClock(
          System::nanoTime, () -> System.currentTimeMillis() * MILLISECOND, LeaseClock::readUptime);

  private final LongSupplier monotonic;
  private final LongSupplier wall;
  private final LongSupplier uptime;
  private long offset;
  private long wallLead;
  private long uptimeLead;

  /** Creates a clock from sources in nanoseconds. The uptime is negative if it is unknown. */
  LeaseClock(LongSupplier monotonic, LongSupplier wall, LongSupplier uptime) {
    this.monotonic = monotonic;
    this.wall = wall;
    this.uptime = uptime;
    uptimeLead = uptime.getAsLong() - monotonic.getAsLong();
    wallLead = wall.getAsLong() - monotonic.getAsLong();
    offset = -monotonic.getAsLong();
  }

  /** Returns the nanoseconds since this class was loaded. */
  static long now() {
    return SYSTEM.read();
  }

  synchronized long read() {
    // Read the other clocks first. A pause between two reads then cannot appear as a suspension.
    long jump = wall.getAsLong() - monotonic.getAsLong() - wallLead;
    if (Math.abs(jump) > MIN_JUMP) {
      // Measure again, so that such a pause does not change the baseline.
      jump = Math.max(jump, wall.getAsLong() - monotonic.getAsLong() - wallLead);
      wallLead += jump;
      long sinceBoot = uptime.getAsLong();
      long suspended = sinceBoot < 0 ? jump : sinceBoot - monotonic.getAsLong() - uptimeLead;
      if (suspended > MIN_JUMP) {
        offset += suspended;
        uptimeLead += suspended;
      }
    }
    return monotonic.getAsLong() + offset;
  }

  private static long readUptime() {
    // Unlike a file channel, a stream can be read by an interrupted thread.
    try (InputStream file = new FileInputStream("/proc/uptime")) {
      String seconds = new String(file.readAllBytes(), StandardCharsets.US_ASCII).split(" ")[0];
      return (long) (Double.parseDouble(seconds) * SECOND);
    } catch (IOException | NumberFormatException e) {
      return -1;
    }
  }
}
