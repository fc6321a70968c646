<?php

declare(strict_types=1);

require_once 'Symfony/Component/Cache/autoload.php';
require_once 'Cache/IntegrationTests/autoload.php';

use Cache\IntegrationTests\CachePoolTest;
use Symfony\Component\Cache\Adapter\RedisAdapter;
use Symfony\Component\Cache\Adapter\RedisTagAwareAdapter;
use Symfony\Contracts\Cache\ItemInterface;

/** The PSR-6 suite, which Symfony's own tests extend, and tags with two daemons in a region. */
final class SymfonyCacheTest extends CachePoolTest
{
    public function createCachePool(int $daemon = 0): RedisTagAwareAdapter
    {
        $port = explode(',', getenv('REDIS_PORTS'))[$daemon];

        return new RedisTagAwareAdapter(RedisAdapter::createConnection("redis://127.0.0.1:$port/".getenv('REDIS_DATABASE')), 'app');
    }

    private function save(RedisTagAwareAdapter $pool, string $key, array $tags): void
    {
        $pool->get($key, function (ItemInterface $item) use ($tags): string {
            $item->tag($tags);

            return 'cached';
        });
    }

    public function testATagInvalidatesOnlyItsEntries(): void
    {
        $pool = $this->createCachePool();
        $this->save($pool, 'both', ['a', 'b']);
        $this->save($pool, 'other', ['b']);
        $this->assertTrue($this->createCachePool(1)->invalidateTags(['a']));
        $this->assertSame([false, true], [$pool->hasItem('both'), $pool->hasItem('other')]);
    }

    public function testALargeTagIsInvalidatedInEveryRegion(): void
    {
        $pool = $this->createCachePool();
        $keys = array_map(fn (int $number): string => "page$number", range(1, 12000));
        foreach (array_chunk($keys, 500) as $chunk) {
            foreach ($pool->getItems($chunk) as $item) {
                $pool->saveDeferred($item->set('cached')->tag('catalog'));
            }
            $this->assertTrue($pool->commit());
        }
        $this->assertTrue($pool->hasItem('page12000'));
        $this->assertTrue($this->createCachePool(1)->invalidateTags(['catalog']));
        $hits = fn (int $daemon): array => array_filter([...$this->createCachePool($daemon)->getItems($keys)], fn ($item) => $item->isHit());
        $this->assertCount(0, $hits(0));
        for ($tries = 0; $tries < 20 && $hits(4); ++$tries) {
            usleep(500000);
        }
        $this->assertCount(0, $hits(4));
    }

    public function testADeletedEntryLeavesItsTag(): void
    {
        $pool = $this->createCachePool();
        $this->save($pool, 'entry', ['old']);
        $this->assertTrue($pool->deleteItem('entry'));
        $this->save($pool, 'entry', ['new']);
        $this->assertTrue($pool->invalidateTags(['old']));
        $this->assertTrue($pool->hasItem('entry'));
    }
}
