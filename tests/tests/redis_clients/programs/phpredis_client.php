<?php
// Usage: php phpredis_client.php URL PREFIX
require __DIR__ . '/check.php';

$url = parse_url($argv[1]);
$prefix = "$argv[2]:";
$redis = new Redis();
$redis->pconnect($url['host'], $url['port']);
check($redis->select((int) substr($url['path'], 1)), true);
$redis->setOption(Redis::OPT_PREFIX, $prefix);
check(version_compare($redis->info()['redis_version'], '7.0.0', '>='), true);

check($redis->set('binary', "\0\xff\r\n", ['nx', 'ex' => 100]), true);
check($redis->set('binary', 'other', ['nx']), false);
check($redis->mGet(['binary', 'absent']), ["\0\xff\r\n", false]);
check($redis->hMSet('hash', ['name' => 'Ann']), true);
check($redis->hGetAll('hash'), ['name' => 'Ann']);
check($redis->type('hash'), Redis::REDIS_HASH);
check($redis->pipeline()->sAdd('set', 'a', 'b')->sCard('set')->exec(), [2, 2]);
check($redis->multi()->incrBy('count', 5)->incrByFloat('count', 0.5)->exec(), [5, 5.5]);

// Laravel's Cache::add, and a tag with its entries in a sorted set.
$add = "return redis.call('exists',KEYS[1])<1 and redis.call('setex',KEYS[1],ARGV[2],ARGV[1])";
check((bool) $redis->eval($add, ['entry', 'first', 100], 1), true);
check((bool) $redis->eval($add, ['entry', 'second', 100], 1), false);
check($redis->zAdd('tag', -1, 'forever', 1000, 'expired'), 2);
check($redis->zRemRangeByScore('tag', '0', '2000'), 1);
$cursor = null;
check($redis->zScan('tag', $cursor), ['forever' => -1.0]);

$redis->setOption(Redis::OPT_SERIALIZER, Redis::SERIALIZER_PHP);
check($redis->setex('cart', 100, ['items' => [1, 2]]), true);
check($redis->get('cart'), ['items' => [1, 2]]);

$cursor = null;
$keys = [];
do {
    array_push($keys, ...($redis->scan($cursor, "$prefix*", 1000) ?: []));
} while ($cursor != 0);
check(count(array_unique($keys)), 7);
check($redis->getLastError(), null);
echo "passed\n";
