<?php

// Usage: php test.php REDLOCKD
//
// Tests the store with the real symfony/lock, against a real proxy and real nodes.

declare(strict_types=1);

use Symfony\Component\Lock\Exception\InvalidArgumentException;
use Symfony\Component\Lock\Exception\LockAcquiringException;
use Symfony\Component\Lock\Exception\LockConflictedException;
use Symfony\Component\Lock\Key;

require __DIR__ . '/symfony.php';
require __DIR__ . '/RedlockdLockFactory.php';
require __DIR__ . '/RedlockdStore.php';

function check(string $what, bool $holds): void
{
    if (!$holds) {
        throw new LogicException("failed: $what");
    }
    echo "ok: $what\n";
}

/** @param class-string<Throwable> $kind */
function fails(string $what, string $kind, callable $work): void
{
    try {
        $work();
    } catch (Throwable $error) {
        check("$what ({$error->getMessage()})", $error instanceof $kind);
        return;
    }
    check($what, false);
}

function test(string $url): void
{
    // The first address is a closed port, which forces a failover.
    $gone = stream_socket_server('tcp://127.0.0.1:0');
    $address = stream_socket_get_name($gone, false);
    fclose($gone);
    $store = new RedlockdStore(["http://$address", $url], initialTtl: 5.0);
    $factory = new RedlockdLockFactory($store);
    [$myKey, $otherKey] = [new Key('orders/42'), new Key('orders/42')];
    [$mine, $other] = [$factory->createLockFromKey($myKey, 20.0), $factory->createLockFromKey($otherKey, 20.0)];
    check('the lock is acquired at the second proxy if the first is down', $mine->acquire() && $mine->isAcquired());
    check('the lifetime is at most the TTL', !$mine->isExpired() && $mine->getRemainingLifetime() <= 20.0);
    check('a second acquire fails and counts as expired', !$other->acquire() && $other->isExpired());
    $mine->refresh(60.0);
    check('a refresh extends the lease', $mine->getRemainingLifetime() > 30.0);
    fails('a refresh with too short a TTL fails', LockAcquiringException::class, fn () => $mine->refresh(0.001));
    check('a failed refresh keeps the expiry', $mine->getRemainingLifetime() > 20.0 && $mine->getRemainingLifetime() <= 60.0);
    $mine->refresh(86400.0);
    check('a refresh beyond the limit is shortened', $mine->getRemainingLifetime() > 60.0 && $mine->getRemainingLifetime() <= 300.0);
    check('acquiring a held lock again succeeds', $mine->acquire());
    $token = $store->token($myKey);
    $mine->release();
    check('the lock is released', !$mine->isAcquired() && $mine->isExpired());
    check('the next holder has a higher token', $other->acquire() && !$other->isExpired() && $store->token($otherKey) > $token);
    fails('a released lock cannot be refreshed', LockConflictedException::class, fn () => $mine->refresh());
    check('a released lock stays expired', $mine->isExpired());

    [$late, $next] = [$factory->createLock('report', null), $factory->createLock('report')];
    check('a blocking acquire succeeds once the lease expires', $late->acquire() && $next->acquire(true) && !$next->isExpired());
    fails('a lost lock cannot be refreshed', LockConflictedException::class, fn () => $late->refresh(20.0));
    check('a lost lock stays expired', $late->isExpired() && !$late->acquire() && $late->isExpired());

    check('a lock outlives its object', $factory->createLock('unnamed')->acquire() && !$factory->createLock('unnamed')->acquire());
    fails('an invalid name is an error, not a conflict', LockAcquiringException::class, fn () => $factory->createLock('redlockd:x')->acquire());
    fails('an empty server list is rejected', InvalidArgumentException::class, fn () => new RedlockdStore([]));
    fails('an address without a scheme is rejected', InvalidArgumentException::class, fn () => new RedlockdStore([$address]));
}

$command = [$argv[1], 'dev', '--nodes', '3', '--listen', '127.0.0.1:0', '--metrics-listen', '127.0.0.1:0', '--nodes-timeout', '2s'];
$proxy = proc_open([...$command, '--fencing-timeout', '2s', '--log-level', 'error'], [1 => ['pipe', 'w']], $pipes);
// Use a shutdown function, because PHP skips `finally` if it exits on a closed standard output.
register_shutdown_function(function () use ($proxy): void {
    proc_terminate($proxy);
    proc_close($proxy);
});
do {
    $line = fgets($pipes[1]) ?: throw new RuntimeException('redlockd failed to start');
} while (!preg_match('/^listening on (\S+) /', $line, $listens));
test("http://$listens[1]");
