<?php
// Usage: php laravel_cache.php URL PREFIX
require __DIR__ . '/check.php';
require 'Illuminate/Cache/autoload.php';
require 'Illuminate/Redis/autoload.php';
require 'Illuminate/Session/autoload.php';

use Illuminate\{Cache, Session};
use Illuminate\Redis\RedisManager;

[, $url, $prefix] = $argv;
$redis = new RedisManager(null, 'phpredis', ['default' => ['url' => $url]]);
$cache = new Cache\Repository(new Cache\RedisStore($redis, $prefix));

check($cache->remember('page', 100, fn() => ['id' => 1]), ['id' => 1]);
check([$cache->add('page', 'other', 100), $cache->add('count', 5, 100), $cache->increment('count', 2)], [false, true, 7]);
$cache->putMany(['a' => 'Ann', 'b' => 'Bo'], 100);
check($cache->many(['a', 'b', 'c']), ['a' => 'Ann', 'b' => 'Bo', 'c' => null]);

$cache->tags(['people', 'staff'])->put('ann', 'Ann', 100);
$cache->tags(['people'])->forever('bo', 'Bo');
$cache->tags(['staff'])->flush();
check([$cache->tags(['people', 'staff'])->get('ann'), $cache->tags(['people'])->get('bo')], [null, 'Bo']);

[$first, $second] = [$cache->lock('report', 100), $cache->lock('report', 100)];
check([$first->get(), $second->get(), $second->release(), $first->release(), $second->get()], [true, false, false, true, true]);

$limiter = new Cache\RateLimiter($cache);
check([$limiter->hit('login'), $limiter->hit('login'), $limiter->tooManyAttempts('login', 2)], [1, 2, true]);
$throttle = fn() => $redis->throttle("$prefix:api")->allow(1)->every(100)->block(0)->then(fn() => 'ran', fn() => 'limited');
check([$throttle(), $throttle()], ['ran', 'limited']);
$funnel = fn($work) => $redis->funnel("$prefix:job")->limit(1)->block(0)->then($work, fn() => 'busy');
check([$funnel(fn() => $funnel(fn() => 'ran')), $funnel(fn() => 'ran')], ['busy', 'ran']);

$handler = new Session\CacheBasedSessionHandler($cache, 10);
$session = new Session\Store('shop', $handler);
$session->put('user', 'ann');
$session->save();
$resumed = new Session\Store('shop', $handler, $session->getId());
$resumed->start();
check($resumed->get('user'), 'ann');
echo "passed\n";
