import t from 'tap'
import { checkCounter, checkSamples, type Write } from './checks.ts'
import { FAULT_KINDS, faultSchedule, ROUND_SECONDS } from './schedule.ts'

t.test('eight rounds cover every kind of fault, and a host has one fault at a time', async t => {
  const schedules = Array.from({ length: 50 }, (_, seed) => faultSchedule(String(seed), 8, 5))
  t.same(faultSchedule('0', 8, 5), schedules[0], 'a seed gives the same schedule again')
  t.equal(new Set(schedules.map(rounds => JSON.stringify(rounds))).size, 50)
  t.ok(schedules.every(rounds => new Set(rounds.flat().map(fault => fault.kind)).size === FAULT_KINDS.length))
  const hosts = schedules.flat().map(faults => faults.flatMap(fault => fault.hosts))
  t.ok(hosts.every(victims => new Set(victims).size === victims.length && victims.length < 5))
  t.ok(schedules.flat(2).every(({ at, seconds }) => (at % ROUND_SECONDS) + seconds < ROUND_SECONDS))
})

t.test('the check of a counter finds lost, repeated, refused and reordered writes', async t => {
  const write = (id: number, outcome: Partial<Write>): Write => ({ writer: 'w', id, started: 2 * id, ended: 2 * id + 1, ...outcome })
  const check = (writes: Write[], n: number, ...w: [number, number][]) => checkCounter(writes, { n, applied: { w } })
  const unknown = [write(0, { value: 1 }), write(1, { error: 'OutcomeUnknownError' })]
  t.same([check(unknown, 1, [0, 0]), check(unknown, 2, [0, 1])], [[], []])
  t.same(check(unknown, 1, [1, 1]), ['write 0 of w was acknowledged and is lost'], 'even if an unknown write restores the total')
  t.match(check(unknown, 3, [0, 1], [1, 1]), ['write 1 of w was applied twice', 'the counter is 3 after 2 different writes'])
  t.same(check([write(0, { error: 'NoQuorumError' })], 1, [0, 0]), ['write 0 of w failed with NoQuorumError but was applied'])
  t.match(check([write(0, { value: 1 }), write(1, { value: 1 })], 2, [0, 1]), ['two writes were acknowledged with the value 1'])
  t.match(check([write(0, { value: 2 }), write(1, { value: 1 })], 2, [0, 1]), ['write 1 of w began after write 0 of w had ended'])
})

t.test('the check of the samples finds a wrong total, and a skipped sample that a repeated one makes up for', async t => {
  t.same(checkSamples(Float32Array.of(2, 3, 2, 2), 9), [])
  t.equal(checkSamples(Float32Array.of(2, 3, 2, 2), 10).length, 1)
  t.equal(checkSamples(Float32Array.of(1, 3, 3, 2), 9).length, 1)
})
