-- One script in a line. They run in this order on redis-server and here, and must get the same replies.

-- Conversions
return {1, 2.9, -2.9, 'a', true, false, {3}, nil, 4}
return {KEYS[1], ARGV[1], #ARGV}
return {double = 1.5}
return {{double = 3}, {double = 1 / 0}, {double = 'text'}}
return {map = {a = 1}}
return {map = {a = {map = {[2] = {double = 0.1}}}}}
return {set = {a = true}}
return {ok = 'FINE', 1}
return {err = 'MINE broken'}
return {1, {err = 'MINE broken'}, cjson.null, print == nil}
return {1, {err = 'MINE broken'}, cjson.null}
return redis.error_reply('MINE broken')
return redis.error_reply('-MINE broken')
return redis.error_reply('broken')
return redis.error_reply(1)
return redis.status_reply('FINE')
return {redis.sha1hex('a'), redis.sha1hex(12)}
redis.set_repl(redis.REPL_ALL) redis.log(redis.LOG_DEBUG, 'a') return {redis.replicate_commands(), redis.REDIS_VERSION_NUM >= 0x070000}

-- Commands
redis.call('hset', 'h', 'f', 'v') redis.call('zadd', 'z', 1.5, 'm') redis.call('sadd', 's', 'm') return redis.call('set', 'text', 'x')
return {redis.call('hgetall', 'h'), redis.call('zscore', 'z', 'm'), redis.call('smembers', 's'), redis.call('get', 'absent') == false}
redis.setresp(3) return {redis.call('hgetall', 'h').map.f, redis.call('smembers', 's').set.m == true and 1, redis.call('get', 'absent') == nil and 1}
redis.setresp(3) return {redis.call('hgetall', 'h'), redis.call('zscore', 'z', 'm'), redis.call('zrange', 'z', 0, -1, 'withscores')}
redis.call('set', 'n', 1e15) redis.call('append', 'n', 0.1) return redis.call('get', 'n')
for i = 1, 300 do redis.call('set', 'scan:' .. i, i) end local at, seen, n = '0', {}, 0 repeat local page = redis.call('scan', at, 'match', 'scan:1*', 'count', 7) at = page[1] for _, key in ipairs(page[2]) do n = n + redis.call('del', key) end until at == '0' return n
return redis.call('scan', 0, 'type', 'zset', 'count', 1000)

-- Errors, also of calls whose replies are not read
return redis.call('incr', 'text')
local a = 1<newline>redis.call('set', 'before', 1)<newline>redis.call('llen', 'h')<newline>redis.call('set', 'after', 1)<newline>return redis.pcall('set', 'after', 2)
return redis.call('mget', 'before', 'after')
local ok, problem = pcall(function() redis.call('llen', 'h') end) return {ok, problem}
return redis.pcall('llen', 'h')
redis.call('nonsense')
redis.call('get')
redis.call()
redis.call('get', {})
redis.call('get', true)
error('mine')
error({err = 'MINE broken'})
local a<newline>return a.b
return missing
leak = 1

-- Only a statement may lose its reply
return {redis.call('echo', 'a'); redis.call('echo', 'b'), [3] = redis.call('echo', 'c')}
local a = 'x' .. redis.call('echo', 'a') local b = #redis.call('echo', 'bb') return {a, b, -redis.call('hlen', 'h'), 1 < redis.call('hlen', 'h')}
local out redis.call('echo', 'a'):gsub('.', function(c) out = c end) return out
return {"redis.call('a')", [[ redis.call('b') ]], [==[ ]] redis.call('c') ]==]} --[[ redis.call( ]] -- )
local redis = {call = function(word) ARGV[1] = word end} redis.call('mine') return ARGV[1]
local t = {redis = {call = function(word) ARGV[1] = word end}} t.redis.call('mine') return ARGV[1]
local function f() redis.call('rpush', 'order', 1) return 2 end redis.call('rpush', 'order', f()) ; redis.call('rpush', 'order', 3) return redis.call('lrange', 'order', 0, -1)
local function f() return redis.call('echo', 'a'), redis.call('echo', 'b') end return {f()}
for i = 1, 300 do redis.call(i % 100 == 0 and 'lpush' or 'rpush', 'long', i, -i) end return redis.call('lrange', 'long', 0, -1)
for i = 1, 3 do redis.call('sadd', 'few', unpack({'a', 'b'}, i)) end
return redis.call('scard', 'few')

-- Loops that read one hash or set, and change it in between
local n = 0 for i = 1, 60 do n = n + redis.call('hexists', 'h', 'f') if i == 40 then redis.call('hdel', 'h', 'f') end end return n
local n = 0 for i = 1, 60 do n = n + redis.call('sismember', 's', 'm') if i == 40 then redis.call('rename', 's', 'other') end end return n
local all = {} redis.call('hset', 'h', 1, 'a') for i = 1, 40 do all[i] = redis.call('hget', 'h', i % 2) if i == 30 then redis.call('hset', 'h', 0, 'b') end end return all

-- The first line
#!lua<newline>return 1
#!lua flags=no-writes,allow-stale<newline>return redis.call('get', 'text')
#!lua flags=no-writes<newline>redis.call('set', 'text', 'y')
#!lua flags=nonsense<newline>return 1
#!lua name=f<newline>return 1
#!python<newline>return 1
#!lua

-- cjson
return {type(cjson.null), cjson.decode('null') == cjson.null, type(cjson.decode('{"a":null}').a)}
local slots = cjson.decode('[1,2,3]') slots[2] = nil return cjson.encode(slots)
return {cjson.encode({[10] = 1}), cjson.encode({[0] = 1}), cjson.encode({[1.5] = 1}), cjson.encode({}), cjson.encode(nil)}
return cjson.encode({[11] = 1})
return cjson.encode({[true] = 1})
return cjson.encode({type})
return cjson.encode(0 / 0)
return cjson.encode({1e15, 1e14 - 1, 0.1, -3, true, false, cjson.null, '"\\/\b\f\n\r\t\1\127é'})
return cjson.decode('["\\u00e9\\ud83d\\ude00", 1e3, 2.5, true, {"a": []}, "\t"]')
return {cjson.decode(12), (pcall(cjson.decode, '{')), (pcall(cjson.decode, ''))}

-- cmsgpack
return {cmsgpack.pack({1, 'a', -200, 0.1}, {k = true}):byte(1, -1)}
return {cmsgpack.unpack(cmsgpack.pack(1, 'a', {2, {3}}))}

-- bit
return {bit.tobit(2 ^ 32 + 5), bit.tobit(0xffffffff), bit.tobit(2.5), bit.tobit('12'), bit.bnot(0), bit.bswap(0x12345680)}
return {bit.band(0xff, 0x3c, -8), bit.bor(1, 2, 2 ^ 31), bit.bxor(5, 3), bit.lshift(1, 31), bit.lshift(1, 33)}
return {bit.rshift(-256, 4), bit.arshift(-256, 4), bit.rol(0x80000001, 1), bit.ror(1, 1), bit.rol(7, 0)}
return {bit.tohex(255), bit.tohex(-1, -4), bit.tohex(0x12345, 3), bit.tohex(1, 20), (pcall(bit.band, {}))}

-- struct
return {struct.pack('>bBhHi3I<lLT', -1, 255, -2, 513, -3, 7, -4, 2 ^ 40, 5):byte(1, -1)}
return {struct.pack('!4 b i x !2 d >f s c2 c0', 1, 2, 0.1, 1.5, 'ab', 'cde', 'fg'):byte(1, -1)}
return {struct.unpack('>bBhHi3Bc0sx', struct.pack('>bBhHi3Bc0sx', -1, 255, -2, 513, -3, 2, 'ab', 'cd'))}
return {tostring(struct.unpack('d', struct.pack('d', 0.1))), struct.unpack('H', 'abcd', 3)}
return {struct.size('bi'), struct.size('!bi'), struct.size('!bdc3'), struct.size('i2l')}
return {(pcall(struct.unpack, 'i', 'a')), (pcall(struct.pack, 'y', 1)), (pcall(struct.size, 's')), (pcall(struct.pack, 'c3', 'a'))}
