import t from 'tap'
import { memoryWarning, strategyBytes } from '../../../training/job/strategy-memory.ts'
import { strategies } from '../../../training/strategies/index.ts'
import { jobOf } from './jobs.ts'

const sizes = { size: 1e9, optimizer: 0, isScript: true }
const specOf = (strategy: string) => jobOf({ strategy }).spec

t.test('a host is warned if its trainers need more than it has free', async t => {
  // DiLoCo has an anchor, a momentum and a sum. The gradients and Adam's two moments take as much again.
  const warn = (freeBytes: number) => memoryWarning(specOf('diloco'), sizes, 16, { name: 'big', freeBytes, trainers: 8, isCpu: false })
  t.match(warn(190e9), /^big may run out of memory: .* 192(\.0)? GB more for 8 trainers, of which 96(\.0)? GB for diloco/)
  t.equal(warn(193e9), undefined)
})

t.test('every strategy has an estimate, and only allreduce adds nothing', async t => {
  const free = [...strategies.keys()].filter(name => !(strategyBytes(specOf(name), { ...sizes, size: 1e6 }, 4) > 0))
  t.same(free, ['allreduce'])
})
