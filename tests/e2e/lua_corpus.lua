-- Chosen scripts, one a line, whose replies are compared with those of Redis. They run one after the other on one state.
return {1,2,nil,4}
return #{1,2,nil,4}
return redis.error_reply('X y')
return redis.error_reply('MY')
return redis.error_reply('-MY')
return redis.error_reply('- x')
return redis.error_reply('')
error('boom')
error({err='boo x'})
error({err='MY'})
return redis.call('get')
return redis.call('nope')
return redis.pcall('nope').err
return redis.call()
return redis.call({})
return (1 
return 1 +
if x then
x = = 1
local 1
for i=1 do end
for i in x do
return "abc
return 'a' 'b'
x
x.y
x.y.z
f(
{1}
return [[abc
while true do
break
local function f() break end
return 3x
return ...,1
local function f() return ... end
a,b = 1
a.b:c = 1
goto x
return 1 return 2
do return 1 end return 2
foo=1
string.x=1
setmetatable(_G,{})
setmetatable(string,{})
_G.x=1
rawset(_G,'x',1)
table.insert(string,1)
return foo
return _G.foo
return tostring(_G.foo)
return type(_G.string)
local x = nil; return x.y
local x = {} return x.y.z
local x = {} return x.y.z.w
local x = {} x.y.z = 1
local x = {} return x[1][2]
return 1 + {}
local a = 'x' return a + 1
local a return 1 + a
local a = {} return a.b + 1
return 1 - nil
return -{}
return -'a'
return -'2'
return #5
return #nil
local a return #a
return nil .. 'a'
local t = {} return 'a' .. t
local t = {} return t.x .. 'a'
return 1 < 'a'
return {} < {}
return {} < 1
return nil > 1
return {} == {}
local a; a()
local a = {} a.b()
local a = {} a.b.c()
local a = {} a:b()
foo()
string.rep()
return string.rep('x', {})
return ('x'):bad()
return ('x'):rep(3)
return ('x').len
return #('x')
KEYS=1
KEYS[1]='a' return KEYS[1]
return _VERSION
error()
error(nil)
error(12)
error('x',0)
error('x',2)
local function f() error('x',2) end f()
return {err='a b'}
return {err='MY'}
return {ok='fine'}
return {ok=5}
return {err=5}
return 3.99
return -3.99
return {1,{2,{3}},true,false}
return cjson.null
return function() end
return 1e300
return 0/0
return {pcall(error,'x')}
local a,b=pcall(function() error('x') end) return b
local a,b=pcall(redis.call,'nope') return {type(b), tostring(b.err)}
local a,b=pcall(function() return redis.call('nope') end) return cjson.encode(b)
return {xpcall(function() error('q') end, function(e) return 'h'..e end)}
return {xpcall(function() return redis.call('nope') end, function(e) return type(e) end)}
return string.format('%q %5.2f %d %x %s %c %i %u %g','a\nb"',1.234,-3,255,'z',65,7,8,1e20)
return string.format('%s', nil)
return string.format('%s', {})
return string.format('%y', 1)
return string.format('%d', 'x')
return string.format('%d')
return string.format('%', 1)
return string.format('%123d', 1)
return cjson.encode({1,2,{a=1}})
return cjson.encode({b='x/y\n\1é'})
return cjson.encode({})
return cjson.encode({[1]=1,[3]=2})
return cjson.encode({[1]=1,[30]=2})
return cjson.encode(0/0)
return cjson.encode(function() end)
return cjson.encode({[true]=1})
return cjson.encode({[1.5]=1})
return cjson.encode(1/3)
return cjson.decode('[1,2,{"a":null}]')[3].a == cjson.null
return cjson.decode('{a}')
return cjson.decode('{"a" 1}')
return cjson.decode('{"a":1 "b"}')
return cjson.decode('{"a":1,}')
return cjson.decode('[1 2]')
return cjson.decode('[1,')
return cjson.decode('')
return cjson.decode('"\\u00e9\\ud83d\\ude00"')
return cjson.decode('"\\x"')
return cjson.decode('"\\ud83d"')
return cjson.decode('"abc')
return cjson.decode('[1] x')
return cjson.decode('nul')
return cjson.decode(nil)
return cjson.decode('{"a":[1,2.5,-3e2,true,false,"x"]}').a
return cjson.encode(nil)
return cjson.encode('a\127\0b')
return cjson.encode(100000000000000000000)
return cjson.encode()
return cjson.encode({'a',nil,'b'})
return cmsgpack.pack({1,2})
return cmsgpack.pack(1,'a',{1,2},{a=1},1.5,-1,300,true,nil)
return cmsgpack.pack(1e10,-1e10,-33,-200,65536,1/3,string.rep('x',40),string.rep('x',300))
return {cmsgpack.unpack(cmsgpack.pack(1e10,-1e10,-33,-200,65536,'abc',{1,2,{3}}))}
return {cmsgpack.unpack('\200')}
return cmsgpack.pack()
return bit.tohex(255)
return {bit.band(-1,255), bit.bnot(0), bit.bswap(1), bit.rol(1,33), bit.ror(1,1), bit.arshift(-8,1), bit.rshift(-8,1), bit.tobit(2^40+1), bit.bor(1,2,4), bit.bxor(7,2)}
return {bit.tohex(255,2), bit.tohex(255,-4), bit.band(1.5,3), bit.band(2.5,3)}
return bit.band()
return bit.band('x')
return tostring(2^53)..' '..tostring(2^31)..' '..1e14 ..' '..1e15 ..' '..123456789012345678
return {tostring(5 % -3), tostring(-7 % 3), tostring(5.5%2), tostring(2^0.5), tostring(2^-1), tostring(10^-3), tostring((-8)^(1/3))}
return redis.sha1hex('a')
return redis.sha1hex()
return redis.log()
redis.log(redis.LOG_WARNING,'x')
return redis.replicate_commands()
return redis.setresp()
return redis.setresp(4)
redis.setresp(3) redis.call('del','h') redis.call('hset','h','a',1) return cjson.encode(redis.call('hgetall','h'))
redis.setresp(3) return redis.call('get','nokey')==nil
return redis.call('get','nokey')==false
return {1,2,{err='q w'}}
return {map={a=1}}
return {double=3.5}
return {set={a=true}}
return {a=1}
return {{},{{}}}
return 'a','b'
return nil
return redis.status_reply('a\r\nb')
return redis.error_reply('a\r\nb')
return redis.status_reply()
return redis.error_reply(1,2)
return redis.call('set','a',1.5)
return redis.call('get','a')
redis.call('set','a',1/3) return redis.call('get','a')
redis.call('set','a',1e15) return redis.call('get','a')
redis.call('set','a',1e20) return redis.call('get','a')
redis.call('set','a',true) return redis.call('get','a')
return redis.call('ping')
return redis.call('echo','hi')
return redis.call('multi')
return redis.call('eval','return 1',0)
return redis.call('watch','a')
return redis.call('config','get','save')
return redis.call('client','id')
return redis.call('set','x','1','zz')
return redis.call('GET')
return redis.call('config')
return redis.call('incr','a')
return redis.pcall('incr','a')
math.randomseed(1) return {math.random(100), math.random(5,9), tostring(math.random())}
math.randomseed(-5) return {math.random(100), math.random(5,9), tostring(math.random())}
return math.random(0)
return math.random(3,1)
return select(-1,1,2,3)
return {select(2,'a','b','c')}
return select(0)
return select('#')
return {unpack({1,2,3},2)}
return {unpack({1,2,3},2,5)}
return unpack({},1,1e8)
return #{unpack({1,2,3})}
local t={3,1,2} table.sort(t) return t
local t={3,1,2} table.sort(t,function(a,b) return a>b end) return t
local t={3,'a',2} table.sort(t) return t
local t={'b','a'} table.sort(t,1) return t
local t={1,2,3} table.insert(t,2,9) return t
local t={1,2,3} table.insert(t,9) return t
local t={1,2,3} return {table.remove(t), table.remove(t,1), #t, t[1]}
local t={1,2,3} table.insert(t) return t
local t={1,2,3} table.insert(t,1,2,3) return t
return table.remove({})
return table.concat({1,2,3},', ',2,3)
return table.concat({1,{},3})
return table.concat({1,2},nil)
return table.concat({},'x')
return table.concat({1},'x',1,3)
return {table.getn({1,2}), table.maxn({1,2,[10]=3})}
local r={} table.foreach({1,2},function(k,v) r[#r+1]=k*v end) return r
local r={} table.foreachi({1,2},function(k,v) r[#r+1]=k*v end) return r
local r={} for k,v in pairs({1,2,3}) do r[#r+1]=k r[#r+1]=v end return r
local r={} for k,v in ipairs({1,2,nil,3}) do r[#r+1]=v end return r
for i=1,3 do if i==2 then return i end end
local s=0 for i=10,1,-3 do s=s+i end return s
for i='a',2 do end
for i=1,{} do end
for i=1,2,'x' do end
for a in 5 do end
for a in nil do end
local i=0 while i<5 do i=i+1 if i==3 then break end end return i
local i=0 repeat local j=i i=i+1 until j>=3 return i
local t=setmetatable({},{__index=function(t,k) return k..'!' end}) return t.abc
local t=setmetatable({},{__index={x=5}}) return t.x
local t=setmetatable({},{__newindex=function(t,k,v) rawset(t,k,v*2) end}) t.x=5 return t.x
local t=setmetatable({},{__call=function(self,a) return a+1 end}) return t(5)
local m={__add=function(a,b) return 42 end,__eq=function() return true end,__lt=function() return true end,__le=function() return false end,__concat=function() return 'cc' end,__unm=function() return 7 end} local a,b=setmetatable({},m),setmetatable({},m) return {a+1,1+a,a==b,a<b,a<=b,a..1,1 ..a,-a, a~=b, a>b}
local m={__lt=function() return true end} local a,b=setmetatable({},m),setmetatable({},m) return {a<b,a<=b,a>=b}
return tostring(setmetatable({},{__tostring=function() return 'me' end}))
return getmetatable(setmetatable({},{__metatable='locked'}))
return setmetatable(setmetatable({},{__metatable='locked'}),{})
return setmetatable(1,{})
return setmetatable({})
return getmetatable('a').__index == string
return rawequal('a','a')
return {rawget({1,2},2)}
return next({})
return next({a=1},'b')
return type()
return tostring()
return tonumber()
return tonumber('z',99)
return assert(false)
return assert(nil,'why')
return assert(false,{err='My err'})
return {assert(1,2,3)}
return {tonumber('0x1p4') or 'n', tonumber('1e1') or 'n', tonumber(' 12 ') or 'n', tonumber('12a') or 'n', tonumber('z',36), tonumber('') or 'n', tonumber('inf') and 'inf' or 'n', tonumber('1_0') or 'n', tonumber('.5')*10, tonumber('5.') or 'n', tonumber('-0x10') or 'n', tonumber('10',2), tonumber('9',8) or 'n', tonumber('nan') and 'nan' or 'n'}
local t={} t[nil]=1
local t={} t[0/0]=1
return ({})[nil]
local t={n=1,['a b']=2,[3]='x';4,5} return {t.n,t['a b'],t[3],t[1],t[2]}
local a,b,c=(function() return 1,2,3 end)() return {a,b,c}
local a,b,c=((function() return 1,2,3 end)()) return {a or 'n',b or 'n'}
local t={(function() return 1,2 end)(),(function() return 1,2 end)()} return t
local function f(...) local a,b=... return {a,b,select('#',...),...} end return f(7,8,9)
local f={} for i=1,3 do f[i]=function() i=i+1 return i end end return {f[1](),f[1](),f[2](),f[3]()}
local function mk() local n=0 return function() n=n+1 return n end end local a,b=mk(),mk() return {a(),a(),b()}
local x=1 do local x=2 end return x
local x=1 local x=x+1 return x
local a,b=1,2 a,b=b,a return {a,b}
return not nil == true
return 1 .. 2 == '12'
return 2^3^2
return -2^2
return {1+2*3-4/2, (1+2)*3, 7%3*2, 'a'..'b'..'c'=='abc'}
return 1 and 2 or 3
return nil and 1 or 'x'
return false or nil
--comment
return 'a\065\10\'"\\'
return "\x41"
return '\300'
;return 1
return 1;
local t = {f=function(self,x) return self.v+x end, v=3} return t:f(4)
function f() end
local t={} function t.a.b() end
local t={} function t.f(x) return x end function t:g(x) return self.f(x) end return t:g(3)
return string.gsub('hello world','o','0',1)
return {string.gsub('hello','','-')}
return {string.gsub('abc','%w','%0%0')}
return string.gsub('abc','%w','%2')
return string.gsub('abc','%w',true)
return string.gsub('abc','%w',function() return {} end)
return string.gsub('abc','%w')
return {string.find('a.b','.',1,true)}
return {string.find('abc','b',-1)}
return {string.find('abc','')}
return {string.find('abc','',10)}
return string.match('key = value','^(%w+)%s*=%s*(%w+)$')
local r={} for k,v in string.gmatch('a=1, b=2','(%w+)=(%w+)') do r[#r+1]=k..v end return r
local r={} for w in ('one two'):gmatch('%a+') do r[#r+1]=w end return r
return {string.byte('abc',1,-1)}
return string.char(72,105)
return string.char(256)
return string.rep('ab',3)
return {('x'):rep(0),('x'):rep(-1)}
return string.sub('hello',2,-2)
return string.sub('hello')
return {math.floor(-3.5),math.ceil(-3.5),math.max(1,5,3),math.min(4,2),math.abs(-3),tostring(math.sqrt(2)),tostring(math.pi),math.huge}
return {tostring(math.fmod(-7,3)),tostring(math.modf(3.7)),tostring(math.modf(-3.7)),tostring(math.log(10)),tostring(math.exp(1)),tostring(math.log10(1000)),tostring(math.ldexp(1,4)),tostring(math.frexp(8))}
return math.floor('x')
return math.max()
return os.time()
return type(os)
local a = {} a.x, a.x = 1, 2 return a.x
local a a, a = 1, 2 return a
local function f() return 1, 2 end return {f(), x = 1}
return {[1] = 'a', 'b'}
return {'b', [1] = 'a'}
return {1, 2, [3] = 3, [2] = 9}
local t = {} t[3] = 1 t[3] = nil t[1] = 1 t[2] = 2 t[3] = 3 t[4] = 4 return #t
local t = {1, 2, 3} table.insert(t, 0, 9) return {t[0], tostring(t[1]), t[2], t[4]}
local t = {1, 2, 3} table.insert(t, 7, 9) return {t[7], t[3]}
local a = 1 local function f() a = 10 return 1 end return a + f()
local t, i = {}, 1 local function f() i = 2 return 5 end t[i] = f() return {t[1] or 0, t[2] or 0}
return cmsgpack.pack(1/0, -1/0, 2^63, -2^63, 2^53, 2^127 * 1.9375, 1e300, 2^64)
return cmsgpack.pack(0/0)
return cmsgpack.pack({{}, {a = {}}})
return {redis.sha1hex(1e15), redis.sha1hex(true), redis.sha1hex({})}
error(0.1, 0)
error(0.1)
error(true)
error({err = 'MY x'})
error('x', -1)
return {pcall(error, {err = 5})}
return {xpcall(error, error)}
return {xpcall(function() error('a') end, function() error('b') end)}
return {xpcall(error, nil)}
return cjson.decode('.5')
return cjson.encode({[true] = 1})
return {big_number = '1\r\n2'}
return {verbatim_string = {format = 'txt', string = 'hi'}}
return {double = 1/0}
return {err = 'one'}
return {err = '-A b'}
return {err = ''}
redis.setresp(3) return {true, false}
return setmetatable({}, {__index = function(t, k) if k == 1 then return 5 end end})
return _G.KEYS
local r = {} for w in ('^a a'):gmatch('^a') do r[#r + 1] = w end return r
return {('a\0.'):find('\0.')}
return {('abc'):byte(-10)}
return {('abc'):byte(0)}
return {('abc'):find('', 10)}
return string.format('%#o|%+x|% u|%05.3d|%.0d|%#.3x|%05s', 8, 255, 3, 7, 0, 1, 'a')
return string.format('%x|%u|%x', 2^63 + 2048, 2^63 + 2048, 2^64)
return string.format('%E|%+f|%G|%5.1f', 1/0, 1/0, -1/0, 1/0)
return {pcall(string.format, '%', 1)}
return {tonumber('0b1', 2) or 'no', tonumber('0o7', 8) or 'no', tonumber('0x0x1', 16) or 'no', tonumber(('0'):rep(70) .. '1', 2) or 'no'}
math.randomseed(7) return {math.random(100), math.random(100)}
return {bit.tobit(2^52 + 5), bit.tobit(2^53 + 2), bit.tobit(1700000000000000000), bit.tobit(2^51 + 3), bit.tobit(1/0)}
local function g() error('x', 2) end local function f() return g() end f()
local t = {} for i = 0.1, 0.5, 0.3 do t[#t + 1] = ('%.17g'):format(i) end return t
return #{nil, nil, 3}
local t = {1, 2, 3} t[2] = nil table.remove(t, 1) return {t[2]}
return 1 .. 2
for i = 1, 2 do local x = i end return math.fmod(5, 1/0)
return {unpack({1, 2}, -1, 1)}
local t = {} t[#t+1], t[#t+2] = 'a', 'b' return t
local i, a = 3, {} i, a[i] = i + 1, 20 return a[3]
local t = {} t[2] = 1 t[2] = nil for i = 1, 3 do table.insert(t, i) end return t
local n = 0 local function f() n = n + 1 return n end local t = {a = f(), f()} return t.a
return cmsgpack.pack({})
return cmsgpack.pack(1700000000000000000):byte()
return redis.sha1hex(0.1) == redis.sha1hex('0.1')
return #cjson.decode('[NaN, Infinity]')
local function f(n) if n == 0 then return 0 end return f(n - 1) end return f(5000)
return {big_number = '123'}
