import t from 'tap'
import { MAX_OPEN_REQUESTS, RateLimiter } from '../../web/rate-limiter.ts'

t.test('a token gets a burst of one second, and then its rate', async t => {
  for (const rate of [3, 7, 100]) {
    const limiter = new RateLimiter()
    const admitted = (now: number): number => {
      const results = Array.from({ length: 200 }, () => limiter.admit({ id: 'a', rate }, now))
      const ends = results.filter(result => typeof result === 'function')
      for (const end of ends) end()
      return ends.length
    }
    t.strictSame([admitted(0), admitted(0), admitted(1000 / rate), admitted(60_000)], [rate, 0, 1, rate])
  }
})

t.test('open requests are limited, also while other tokens come and go', async t => {
  const limiter = new RateLimiter()
  const token = { id: 'a', rate: 1e6 }
  const ends = Array.from({ length: MAX_OPEN_REQUESTS }, () => limiter.admit(token, 0))
  for (let i = 0; i < 5000; i++) limiter.admit({ id: `other-${i}`, rate: 1000 }, i)()
  t.match(limiter.admit(token, 9000), { reason: /open requests/ })
  ends[0]()
  t.type(limiter.admit(token, 9000), 'function')
})
