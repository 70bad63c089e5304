import t from 'tap'
import { generationEvent } from '../../jobs/events/generation-event.ts'
import { eventWithHostNames } from '../../jobs/events/host-names.ts'
import { createView, observe, progressLine } from '../../library/job-view.ts'

const HOSTS: Record<string, string> = { A: 'ant (10.0.0.1)', B: 'bee (10.0.0.2)', C: 'cat (10.0.0.3)', D: 'cat (10.0.0.4)' }
const mesh = { hostName: (peer: string) => HOSTS[peer] ?? peer, withHostNames: (text: string) => text }

/** Returns a function that gives the line for each change. The trainers A0 and A0x both have the first GPU of node A. */
function follower() {
  const view = createView({ job: 'job', epochs: 1, epochSize: 10 })
  return (trainers: string, reason: string) => {
    const members = trainers.split(' ').map(trainer => ({ trainer, slot: `${trainer[0]}/gpu:${trainer[1]}` }))
    return observe(view, eventWithHostNames(generationEvent('job', 1, members, reason), mesh))[0]?.text
  }
}

t.test('a change of trainers names the hosts, and the devices if the host has others', async t => {
  const change = follower()
  t.equal(follower()('A0', 'start; decided without a majority'), 'started 1 trainer on ant')
  t.equal(change('B0 B1 A0 A1', 'start'), 'started 4 trainers on ant and bee')
  t.equal(change('B0 B1', 'lost 2; decided without a majority'), 'lost ant; continuing with 2 trainers')
  t.equal(change('B0 C0', 'lost 1, joined 1'), 'lost gpu:1 on bee; cat joined; continuing with 2 trainers')
  t.equal(change('B0 C0', 'new voters'), undefined)
  t.equal(change('B0 C0', 'a channel broke'), 'a channel broke; continuing with 2 trainers')
  t.equal(change('B0x C0', 'lost 1, joined 1'), 'restarted 1 trainer on bee; continuing with 2 trainers')
  t.equal(change('C0', 'released 1'), 'bee left the job; continuing with 1 trainer')
  t.equal(change('C0 D0', 'joined 1'), 'cat (10.0.0.4) joined; continuing with 2 trainers')
  t.equal(follower()('E0 F0 G0 H0 I0 J0 K0', 'start'), 'started 7 trainers on E, F, G, H, I and 2 more')
})

t.test('the events of an earlier release, which name no hosts, are shown with counts', async t => {
  const view = createView({ job: 'job', epochs: 1, epochSize: 10 })
  const [line] = observe(view, { type: 'generation', job: 'job', generation: 2, members: ['a', 'b'], reason: 'lost 1, joined 2' })
  t.equal(line?.text, 'lost 1 trainer; 2 trainers joined; continuing with 2 trainers')
})

t.test('the live line says what a training job waits for before its first step', async t => {
  const view = createView({ job: 'job', epochs: 1, epochSize: 10, reportsSteps: true })
  t.equal(progressLine(view), 'waiting for the trainers to load the model and the data')
  observe(view, { type: 'state', job: 'job', state: 'running' })
  t.equal(progressLine(view), 'waiting for the first steps')
  t.equal(progressLine({ ...view, reportsSteps: false }), 'running')
})

t.test('a line of the log names its host once', async t => {
  const view = createView({ job: 'job', epochs: 1, epochSize: 10 })
  const line = (message: string, node = 'A') =>
    observe(view, eventWithHostNames({ type: 'log', level: 'info', message, node }, mesh))[0]?.text
  for (const message of ['ant (10.0.0.1) has copied the state', 'a.pt is on ant (10.0.0.1); it stays']) t.equal(line(message), message)
  t.equal(line('bee (10.0.0.2) is slow'), 'ant: bee (10.0.0.2) is slow')
  t.equal(line('gpu10 is slow', 'gpu1'), 'gpu1: gpu10 is slow')
})
