<?php

declare(strict_types=1);

use Symfony\Component\Lock\Key;
use Symfony\Component\Lock\LockFactory;
use Symfony\Component\Lock\SharedLockInterface;

/**
 * A lock factory whose locks are not released when their object is destroyed.
 *
 * With Symfony's default, `if ($factory->createLock('a')->acquire()) { work(); }` releases the lock
 * before the work starts, and a forked child releases its parent's lock when it exits. A lock from
 * this factory ends only with `release()` or its TTL, so call `release()` in a `finally` block.
 */
final class RedlockdLockFactory extends LockFactory
{
    public function createLock(string $resource, ?float $ttl = 300.0, bool $autoRelease = false): SharedLockInterface
    {
        return $this->createLockFromKey(new Key($resource), $ttl, $autoRelease);
    }

    public function createLockFromKey(Key $key, ?float $ttl = 300.0, bool $autoRelease = false): SharedLockInterface
    {
        return parent::createLockFromKey($key, $ttl, $autoRelease);
    }
}
