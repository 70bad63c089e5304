// runs long
import t from 'tap'
import { silentLogger } from '../../../common/index.ts'
import { createIdentity, createMesh, savedAuthority } from '../../../mesh/index.ts'
import { keepCertified } from '../../../training/trainer/network/certificate-renewal.ts'

const DAY = 86_400_000

t.test("a trainer's certificate stays valid for months, even if its node is silent for a while", async t => {
  let now = Date.now()
  const wallClock = () => now
  const node = createMesh(createIdentity(), wallClock)
  const identity = createIdentity()
  const trainer = savedAuthority(identity, node.mesh, node.certifyTrainer(identity.peer), wallClock)
  let timer: (() => void) | undefined
  const clock = {
    now: () => now,
    setTimer(delay: number, callback: () => void) {
      timer = () => {
        now += delay
        callback()
      }
      return () => {
        timer = undefined
      }
    }
  }
  let asked = 0
  const certify = async () => {
    if (asked++ % 10 !== 9) throw new Error('busy')
    return node.certifyTrainer(identity.peer)
  }
  const end = keepCertified(trainer, certify, { clock, logger: silentLogger, wallClock })
  for (const until = now + 100 * DAY; now < until;) {
    while (timer === undefined) await new Promise(resolve => setImmediate(resolve))
    const next = timer
    timer = undefined
    next()
    node.verify(trainer.credentials().certificate!, identity.peer)
  }
  t.ok(asked >= 60 && asked < 100, `${asked}`)
  while (timer === undefined) await new Promise(resolve => setImmediate(resolve))
  end()
  t.equal(timer, undefined)
})
