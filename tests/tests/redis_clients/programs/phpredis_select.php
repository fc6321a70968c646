<?php
// Usage: php phpredis_select.php PORT DATABASE
// Reads a key without looking at the result of select(), as WordPress' object cache does.
$redis = new Redis();
$redis->connect('127.0.0.1', (int) $argv[1]);
$redis->select((int) $argv[2]);
try {
    echo $redis->get('user'), "\n";
} catch (RedisException $error) {
    echo 'exception: ', $error->getMessage(), "\n";
}
