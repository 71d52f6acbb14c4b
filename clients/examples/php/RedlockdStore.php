<?php

declare(strict_types=1);

use Symfony\Component\Lock\Exception\InvalidArgumentException;
use Symfony\Component\Lock\Exception\LockAcquiringException;
use Symfony\Component\Lock\Exception\LockConflictedException;
use Symfony\Component\Lock\Exception\LockReleasingException;
use Symfony\Component\Lock\Key;
use Symfony\Component\Lock\PersistingStoreInterface;

/**
 * A store for the Symfony Lock component that uses redlockd's JSON API.
 *
 *     $factory = new RedlockdLockFactory(new RedlockdStore(['http://127.0.0.1:50051']));
 *     $lock = $factory->createLock('orders/42', ttl: 30);
 *
 * PHP has no background thread to renew a lease. Work that takes longer than the TTL must call
 * `$lock->refresh()` periodically and check `$lock->isExpired()` before each write.
 * `$store->token($key)` returns the fencing token for the protected resource.
 */
final class RedlockdStore implements PersistingStoreInterface
{
    /** The timeout for one call to a proxy, in seconds. */
    private const CALL_TIMEOUT = 2.0;
    /** How long to keep retrying while no proxy can serve a request, in seconds. */
    private const RETRY_TIMEOUT = 10.0;
    private const MAX_RESPONSE_BYTES = 4 << 20;

    /**
     * @param list<string> $servers    proxy URLs, with `http://` or `https://`
     * @param float        $initialTtl TTL in seconds until the first `refresh()`
     * @param ?string      $tokenFile  file with the bearer token that authenticates this client
     * @param ?string      $caFile     PEM file with the proxies' CA; default: the system's CAs
     */
    public function __construct(
        private readonly array $servers = ['http://127.0.0.1:50051'],
        private readonly float $initialTtl = 30.0,
        private readonly ?string $tokenFile = null,
        private readonly ?string $caFile = null,
    ) {
        if ($servers === []) {
            throw new InvalidArgumentException('servers is empty; pass at least one proxy URL.');
        }
        foreach (preg_grep('~^https?://~i', $servers, PREG_GREP_INVERT) as $server) {
            throw new InvalidArgumentException(self::sanitize("servers: $server is not a proxy URL; start it with https:// or http://."));
        }
        if ($tokenFile !== null && !is_readable($tokenFile)) {
            throw new InvalidArgumentException("tokenFile: cannot read $tokenFile; check the path and its permissions.");
        }
    }

    public function save(Key $key): void
    {
        if ($key->hasState(self::class)) {
            try {
                $this->putOffExpiration($key, $this->initialTtl);
                return;
            } catch (LockConflictedException) {
                // The earlier lease has ended, but the lock may be free.
            }
        }
        // Symfony has cleared the key's expiry, and treats a key without one as valid.
        self::markNotHeld($key);
        // The request ID is secret: anyone who knows it can take over the lock. A retry reuses it
        // with a higher attempt number, so that it is not blocked by its own earlier attempt.
        $requestId = base64_encode(random_bytes(16));
        $attempt = 0;
        $request = function () use ($key, $requestId, &$attempt): array {
            $owner = gethostname() . ':' . getmypid();
            $ttl = self::duration($this->initialTtl);
            return ['name' => (string) $key, 'ttl' => $ttl, 'owner' => $owner, 'requestId' => $requestId, 'attempt' => ++$attempt];
        };
        [$response, $sent] = $this->call('Acquire', $request, LockAcquiringException::class);
        if ($response['contended']['heldBySameRequest'] ?? false) {
            // A gateway has sent the request twice. A higher attempt takes over the copy's lease.
            [$response, $sent] = $this->call('Acquire', $request, LockAcquiringException::class);
        }
        if (isset($response['contended'])) {
            throw new LockConflictedException('The lock is held by ' . self::sanitize($response['contended']['owner'] ?? 'another client'));
        }
        $granted = $response['granted'] ?? [];
        if (!isset($granted['lockId'], $granted['fencingToken'])) {
            throw new LockAcquiringException('The response contains neither a grant nor a holder.');
        }
        $key->resetLifetime();
        self::storeLease($key, ['lockId' => $granted['lockId'], 'token' => (int) $granted['fencingToken']], self::remainingValidity($granted, $sent));
    }

    public function putOffExpiration(Key $key, float $ttl): void
    {
        $request = fn (): array => ['lockId' => $this->lockId($key), 'ttl' => self::duration($ttl)];
        try {
            [$response, $sent] = $this->call('Renew', $request, LockAcquiringException::class);
        } catch (LockAcquiringException $error) {
            // Restore the expiry that Symfony cleared: a failed renewal leaves the lease unchanged.
            $key->reduceLifetime(($key->getState(self::class)['expiry'] ?? 0.0) - microtime(true));
            throw $error;
        }
        if (!isset($response['renewed'])) {
            self::markNotHeld($key);
            throw new LockConflictedException('The lock is no longer held.');
        }
        self::storeLease($key, $key->getState(self::class), self::remainingValidity($response['renewed'], $sent));
    }

    public function delete(Key $key): void
    {
        if (!$key->hasState(self::class)) {
            return;
        }
        // A release that fails may still take effect, so expire the key first.
        $key->reduceLifetime(-1.0);
        $this->call('Release', fn (): array => ['lockId' => $this->lockId($key)], LockReleasingException::class);
        self::markNotHeld($key);
    }

    public function exists(Key $key): bool
    {
        if (!$key->hasState(self::class)) {
            return false;
        }
        [$response] = $this->call('Check', fn (): array => ['lockId' => $this->lockId($key)], LockAcquiringException::class);
        if (!isset($response['held'])) {
            $key->reduceLifetime(-1.0);
        }
        return isset($response['held']);
    }

    /** Returns the fencing token. The protected resource should reject writes with a lower one. */
    public function token(Key $key): int
    {
        return $key->getState(self::class)['token'];
    }

    private function lockId(Key $key): string
    {
        if (!$key->hasState(self::class)) {
            self::markNotHeld($key);
            throw new LockConflictedException('The lock is not held.');
        }
        return $key->getState(self::class)['lockId'];
    }

    /**
     * @param array{lockId: string, token: int} $lease
     * @param float                             $validity the remaining validity in seconds
     */
    private static function storeLease(Key $key, array $lease, float $validity): void
    {
        $key->setState(self::class, ['expiry' => microtime(true) + $validity] + $lease);
        $key->reduceLifetime($validity);
    }

    /** Removes the lease from the key, and makes `isExpired()` return true. */
    private static function markNotHeld(Key $key): void
    {
        $key->removeState(self::class);
        $key->reduceLifetime(-1.0);
    }

    /**
     * Calls a method, trying one proxy after another until one responds.
     *
     * @param callable(): array<string, mixed> $request builds the message for each attempt
     * @param class-string<\Throwable>         $failure the exception to throw if the call fails
     *
     * @return array{array<string, mixed>, float} the response, and the time just before the request
     */
    private function call(string $method, callable $request, string $failure): array
    {
        $deadline = self::now() + self::RETRY_TIMEOUT;
        for ($tries = 0; ; $tries++) {
            $server = $this->servers[$tries % count($this->servers)];
            $sent = self::now();
            [$status, $text] = $this->post("$server/redlock.v1.LockService/$method", json_encode($request(), JSON_THROW_ON_ERROR));
            $response = json_decode($text, true);
            if ($status === 200 && is_array($response)) {
                return [$response, $sent];
            }
            $code = is_array($response) ? $response['code'] ?? null : null;
            $isFinal = in_array($code, ['invalid_argument', 'unauthenticated', 'permission_denied'], true);
            if ($isFinal || self::now() >= $deadline) {
                $reason = $code !== null ? (string) ($response['message'] ?? $code) : "not a redlockd response (HTTP $status)";
                throw new $failure(self::sanitize("$server: $reason"));
            }
            usleep(random_int(50_000, 100_000));
        }
    }

    /** @return array{int, string} the HTTP status, or 0 if there was no response, and the body */
    private function post(string $url, string $body): array
    {
        $headers = ['content-type: application/json', 'connection: close'];
        if ($this->tokenFile !== null) {
            $headers[] = 'authorization: Bearer ' . trim((string) file_get_contents($this->tokenFile));
        }
        $http = ['method' => 'POST', 'header' => $headers, 'content' => $body, 'ignore_errors' => true, 'follow_location' => 0];
        $context = stream_context_create([
            'http' => $http + ['protocol_version' => 1.1, 'timeout' => self::CALL_TIMEOUT],
            'ssl' => array_filter(['cafile' => $this->caFile]),
        ]);
        // Suppress the warning: a status of 0 reports the failure.
        $text = @file_get_contents($url, false, $context, 0, self::MAX_RESPONSE_BYTES);
        $status = $text === false ? 0 : (int) explode(' ', $http_response_header[0])[1];
        return [$status, (string) $text];
    }

    /**
     * Returns the remaining validity in seconds, measured on a monotonic clock from just before the
     * request was sent. The key then tracks it on the wall clock, which keeps running while the
     * host is suspended.
     */
    private static function remainingValidity(array $lease, float $sent): float
    {
        $now = self::now();
        $base = min($sent + (float) ($lease['servedFor'] ?? '0s'), $now);
        return $base + (float) ($lease['validity'] ?? '0s') - $now;
    }

    private static function now(): float
    {
        return hrtime(true) / 1e9;
    }

    private static function duration(float $seconds): string
    {
        return sprintf('%.3Fs', $seconds);
    }

    private static function sanitize(string $text): string
    {
        return (string) preg_replace('/[\p{C}\p{Zl}\p{Zp}]+/u', ' ', $text);
    }
}
