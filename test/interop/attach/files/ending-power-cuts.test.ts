import { existsSync, globSync } from 'node:fs'
import { setTimeout as sleep } from 'node:timers/promises'
import t from 'tap'
import { createRng } from '../../../../common/index.ts'
import { Network, networkUnavailable, startMesh, startNode } from '../../../hosts/index.ts'
import { until } from '../../../processes/cluster.ts'
import { testSeed } from '../../../seed.ts'
import { findPython } from '../../support/programs.ts'
import { hasWeights, plainResults, resultsIn, SAVES_EACH_EPOCH } from '../../support/saved-epochs.ts'

const { path: python, skip } = findPython('torch')
const options = { skip: skip || networkUnavailable(), timeout: 1_800_000 }
t.setTimeout(options.timeout)

/** Every four cuts cover both machines, with and without `--own-results`. */
const CUTS = Number(process.env['GRADMESH_TEST_KILLS'] ?? 4)
const TIMEOUT_MS = 180_000
/** The script writes this file after its last step. */
const LAST_EPOCH = 'out/epoch-2.bin'
const seed = testSeed()

t.test(`a power cut of either machine during the end of a job loses no result (seed ${seed})`, options, async t => {
  const random = createRng(seed)
  const network = new Network(t, { python })
  const hosts = ['a', 'b'].map(name => network.addHost(name))
  const [a] = hosts
  const nodes = await startMesh(hosts, ['--python'])
  const expected = await plainResults(a, python, 3, 1)

  /** Starts a job, and lets it take its last step once the other host has the files of the earlier epochs. */
  const reachEnding = async (name: string, flag: string) => {
    a.write({ [`${name}/train.py`]: SAVES_EACH_EPOCH })
    await a.output('touch /tmp/hold-last-step')
    const command = a.start(`mesh train train.py --trainers 2 --name ${name} --out run ${flag} -- 3 1`, { cwd: name })
    const [, job] = await command.waitFor(/job (\w+), results in/)
    await until('the copies', () => globSync(`jobs/${job}/snapshots/*.object`, { cwd: nodes[1].stateDir }).length >= 2, TIMEOUT_MS)
    await a.output('rm /tmp/hold-last-step')
    return { command, job }
  }
  const uncut = await reachEnding('uncut', '')
  const started = performance.now()
  t.equal((await uncut.command.ended).code, 0)
  const endingMs = performance.now() - started

  for (let cut = 0; cut < CUTS; cut++) {
    const [index, flag] = [cut % 2, cut % 4 < 2 ? '' : '--own-results']
    const [name, delayMs] = [`cut-${cut}`, Math.round(random.float() * endingMs)]
    await t.test(`${hosts[index].name} after ${delayMs} of ${Math.round(endingMs)} ms ${flag}`, async t => {
      const { command, job } = await reachEnding(name, flag)
      await sleep(delayMs)
      hosts[index].powerOff()
      await nodes[index].command.ended
      hosts[index].powerOn()
      nodes[index] = await startNode(hosts[index], ['--python'])
      const { code, text } = await command.ended
      if (index === 1) t.equal(code, 0, text)
      await until('the end of the job', async () => (await nodes[0].client.job(job)).finished !== undefined, TIMEOUT_MS)
      t.match(await nodes[0].client.job(job), { state: 'done' })
      if (index === 0) await a.output(`mesh fetch ${job} --out run`, { cwd: name })

      const found = resultsIn(a, name)
      const log = await a.output(`mesh logs ${job}`)
      t.same(found, expected, log)
      t.ok(existsSync(a.path(`${name}/run/checkpoints/00000006/manifest.json`)))
      t.same(resultsIn(a, `${name}/run/project-files`), flag === '' ? found : {})
      if (flag === '') t.ok(hasWeights(a.path(`${name}/run/model.safetensors`), expected[LAST_EPOCH]))
    })
  }
})
