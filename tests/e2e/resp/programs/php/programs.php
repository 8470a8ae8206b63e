<?php
// Usage: php -d zend.assertions=1 programs.php NAME PORT. See test_programs.py.
// Needs Debian's php-cli, php-redis, php-symfony-cache, php-illuminate-cache and php-illuminate-redis.

use Illuminate\Cache\{RedisStore, Repository};
use Illuminate\Redis\RedisManager;
use Symfony\Component\Cache\Adapter\{RedisAdapter, RedisTagAwareAdapter, TagAwareAdapter};

require 'Illuminate/Cache/autoload.php';
require 'Illuminate/Redis/autoload.php';
require 'Symfony/Component/Cache/autoload.php';

define('PORT', (int) $argv[2]);
const URL = 'redis://127.0.0.1:' . PORT;

function phpredis()
{
    $client = new Redis();
    $client->connect('127.0.0.1', PORT);
    assert($client->setex('a', 3600, '1'));
    assert($client->get('a') === '1');
    assert($client->incr('b') === 1);
    assert($client->mget(['a', 'none', 'b']) === ['1', false, '1']);
    assert($client->expire('b', 3600));
    assert($client->del('a', 'none', 'b') === 2);
}

function php_sessions()
{
    ini_set('session.save_handler', 'redis');
    ini_set('session.save_path', 'tcp://127.0.0.1:' . PORT);
    session_start();
    $id = session_id();
    $_SESSION['user'] = 'Ada';
    foreach (['written', 'only touched'] as $_) {
        session_write_close();
        $_SESSION = [];
        session_start();
        assert($_SESSION === ['user' => 'Ada']);
    }
    session_destroy();
    session_id($id);
    session_start();
    assert($_SESSION === []);
}

function symfony()
{
    $cache = new RedisAdapter(RedisAdapter::createConnection(URL), 'app', 3600);
    foreach (range('a', 'z') as $key) {
        assert([$cache->get($key, fn () => 1), $cache->get($key, fn () => 2)] === [1, 1]);
    }
    assert($cache->deleteItems(['a', 'b']));
    assert(!$cache->hasItem('a') && $cache->hasItem('c'));
    assert($cache->clear());
    assert(!array_filter(range('a', 'z'), [$cache, 'hasItem']));
}

function symfony_tags($cache = null)
{
    $cache ??= new RedisTagAwareAdapter(RedisAdapter::createConnection(URL), 'app', 3600);
    foreach (['a' => 'users', 'b' => 'users', 'c' => 'others'] as $key => $tag) {
        assert($cache->save($cache->getItem($key)->set(1)->tag($tag)));
    }
    assert($cache->invalidateTags(['users']));
    assert(array_map([$cache, 'hasItem'], ['a', 'b', 'c']) === [false, false, true]);
    assert($cache->clear() && !$cache->hasItem('c'));
}

function symfony_generic_tags()
{
    symfony_tags(new TagAwareAdapter(new RedisAdapter(RedisAdapter::createConnection(URL), 'app', 3600)));
}

function laravel()
{
    $servers = ['default' => ['host' => '127.0.0.1', 'port' => PORT, 'database' => 1]];
    $cache = new Repository(new RedisStore(new RedisManager(null, 'phpredis', $servers), 'app'));
    assert($cache->remember('name', 3600, fn () => 'Ada') === 'Ada');
    assert(!$cache->add('name', 'Bob', 3600) && $cache->add('other', 'Bob', 3600));
    $many = array_combine(range('a', 'z'), range('A', 'Z'));
    assert($cache->putMany($many, 3600));
    assert($cache->many(array_keys($many)) === $many);
    assert($cache->increment('count', 2) === 2);
    assert($cache->forget('a'));

    $cache->tags('users')->put('a', 'Ada', 3600);
    assert($cache->tags('users')->get('a') === 'Ada');
    $cache->tags('users')->flush();
    assert($cache->tags('users')->get('a') === null);

    [$first, $second] = [$cache->lock('lock', 3600), $cache->lock('lock', 3600)];
    assert($first->get() && !$second->get() && $first->release() && $second->get());
    assert($cache->flush() && $cache->get('name') === null);
}

$argv[1]();
