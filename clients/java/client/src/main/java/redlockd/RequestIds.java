package redlockd;

import com.google.protobuf.ByteString;
import java.security.NoSuchAlgorithmException;
import java.security.SecureRandom;
import java.util.function.Supplier;

/**
 * The source of request IDs, which is the operating system.
 *
 * <p>{@link SecureRandom#nextBytes} uses a buffer and a generator in this process, which can repeat
 * their output in the clones of a virtual machine. Two callers with one ID would take over each
 * other's lease.
 */
final class RequestIds {
  private static final int ID_BYTES = 16;
  private static final Supplier<byte[]> SOURCE = findSource();

  private RequestIds() {}

  static ByteString next() {
    return ByteString.copyFrom(SOURCE.get());
  }

  private static Supplier<byte[]> findSource() {
    try {
      // This algorithm reads each seed from /dev/urandom, without a buffer.
      SecureRandom device = SecureRandom.getInstance("NativePRNGNonBlocking");
      return () -> device.generateSeed(ID_BYTES);
    } catch (NoSuchAlgorithmException e) {
      // Windows and FIPS providers lack it, and the seeds of other algorithms may block.
      SecureRandom generator = new SecureRandom();
      return () -> {
        byte[] id = new byte[ID_BYTES];
        generator.nextBytes(id);
        return id;
      };
    }
  }
}
