<?php

declare(strict_types=1);

require_once 'Symfony/Component/Lock/autoload.php';

use PHPUnit\Framework\TestCase;
use Symfony\Component\Lock\Exception\LockConflictedException;
use Symfony\Component\Lock\LockFactory;
use Symfony\Component\Lock\LockInterface;
use Symfony\Component\Lock\Store\RedisStore;

/** Holders in different regions. */
final class SymfonyLockTest extends TestCase
{
    private function lock(int $daemon, float $ttl = 30): LockInterface
    {
        $redis = new Redis();
        $redis->connect('127.0.0.1', (int) explode(',', getenv('REDIS_PORTS'))[$daemon]);
        $redis->select((int) getenv('REDIS_DATABASE'));

        return (new LockFactory(new RedisStore($redis, $ttl)))->createLock($this->getName(), $ttl, false);
    }

    public function testALockHasOneHolder(): void
    {
        $first = $this->lock(0);
        $second = $this->lock(2);
        $this->assertSame([true, false], [$first->acquire(), $second->acquire()]);
        $first->refresh();
        $first->release();
        $this->assertSame([true, false], [$second->acquire(), $first->acquire()]);
    }

    public function testReadersShareALockAndExcludeAWriter(): void
    {
        $readers = [$this->lock(0), $this->lock(3)];
        $writer = $this->lock(5);
        $this->assertSame([true, true, false], [$readers[0]->acquireRead(), $readers[1]->acquireRead(), $writer->acquire()]);
        $readers[0]->release();
        $this->assertTrue($readers[1]->acquire());
        $readers[1]->release();
        $this->assertSame([true, false], [$writer->acquire(), $readers[0]->acquireRead()]);
    }

    public function testAWaiterGetsALockThatExpires(): void
    {
        $first = $this->lock(1, 1);
        $this->assertTrue($first->acquire());
        $this->assertTrue($this->lock(4)->acquire(true));
        $this->expectException(LockConflictedException::class);
        $first->refresh();
    }
}
