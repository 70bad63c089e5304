// starts processes
import t from 'tap'
import { networkUnavailable } from '../../../hosts/index.ts'
import { counter, Hosts, jobReaches, longJob, terminate } from '../../departures.ts'

t.test(
  'three nodes create actors and share devices after as many others were stopped or killed',
  { skip: networkUnavailable() },
  async t => {
    const hosts = await Hosts.create(t)
    const a = await hosts.start('a')
    await Promise.all(['b', 'c'].map(name => hosts.start(name)))
    const spot = await Promise.all(['d', 'e', 'f', 'g'].map(name => hosts.start(name)))
    await hosts.cluster.members(7)
    await Promise.all([terminate(spot[0]!), terminate(spot[1]!)])
    await Promise.all([spot[2]!.kill(), spot[3]!.kill()])
    await hosts.cluster.members(3)

    await hosts.deployCounter(a)
    for (let key = 0; key < 10; key++) t.equal(await counter(a, `k${key}`, 'add'), 1)
    const jobs: string[] = []
    for (const priority of [0, 1]) {
      const { job, warnings } = await a.client.submit(longJob({ trainers: 3, priority }))
      t.same(warnings, [])
      await jobReaches(a, job, `job ${job} to train`, status => status.step > 0)
      jobs.push(job)
    }
    await jobReaches(a, jobs[0]!, 'the first job to give way', status => status.preempted > 0)
  }
)
