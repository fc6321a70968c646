<?php
// A site for `php -S` with its sessions in Redis at $REDIS_URL. It uses phpredis' session handler, with session locking.
$url = parse_url(getenv('REDIS_URL'));
ini_set('session.save_handler', 'redis');
ini_set('session.save_path', "tcp://{$url['host']}:{$url['port']}?database=" . substr($url['path'], 1));
ini_set('redis.session.locking_enabled', '1');
// In an eventual database, a region can see another region's lock before its release arrives.
ini_set('redis.session.lock_retries', '100');
ini_set('redis.session.lock_wait_time', '20000');
ini_set('redis.session.lock_expire', '1');
// The handler reports failures as notices and warnings.
ini_set('display_errors', '1');
error_reporting(E_ALL);

session_start();
match (parse_url($_SERVER['REQUEST_URI'], PHP_URL_PATH)) {
    '/login' => $_SESSION['user'] = $_GET['user'],
    '/logout' => session_destroy(),
    '/whoami' => print($_SESSION['user'] ?? 'anonymous'),
};
session_write_close();
