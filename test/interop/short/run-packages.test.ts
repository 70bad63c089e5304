// `mesh run --requirements auto` on hosts that have no route to a package index.
import { execFileSync } from 'node:child_process'
import { chmodSync, mkdtempSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import t from 'tap'
import { Network, networkUnavailable, startNode } from '../../hosts/index.ts'
import { until } from '../../processes/cluster.ts'
import { findPython, runPython } from '../support/programs.ts'

const { path: python, skip: noPython } = findPython('torch', 'pip', 'packaging')
const timeout = 300_000
t.setTimeout(timeout)
const fixture = (name: string) => new URL(`../fixtures/projects/${name}`, import.meta.url)

t.test(
  'the commands that a warning advises give a node the other version',
  { skip: noPython || networkUnavailable(), timeout },
  async t => {
    const folder = mkdtempSync(join(tmpdir(), 'gm-venvs-'))
    t.teardown(() => rmSync(folder, { recursive: true }))
    chmodSync(folder, 0o755)
    await runPython(python, fixture('wheels.py'), [folder, 'metric-1', 'metric-2'])
    const pythonWith = async (version: string): Promise<string> => {
      await runPython(python, fixture('make_venv.py'), [join(folder, version), 'torch', 'numpy', 'pip'])
      const own = join(folder, version, 'bin/python')
      execFileSync(own, ['-m', 'pip', 'install', '--no-index', '--find-links', folder, `metric==${version}`])
      return own
    }
    const network = new Network(t, { python, folders: [folder] })
    const [a, b] = [network.addHost('a'), network.addHost('b')]
    const first = await startNode(a, ['--python', await pythonWith('2')])
    await startNode(b, ['--python', await pythonWith('1')], { invitedBy: first })
    await until('both nodes', async () => (await first.client.status()).members.filter(({ python }) => python).length === 2)
    a.write({ 'project/show.py': 'import metric; print("version", metric.VERSION)' })
    const run = (flags = '') => a.run(`mesh run show.py --nnodes 2 --all-trainers ${flags}`, { cwd: 'project' })

    const { text } = await run()
    t.match(text, 'version 1')
    t.match(text, /metric is 1 instead of 2\n.*run mesh allow requirements on b.*, and submit the job with --requirements auto/)
    t.match(await run('--requirements auto'), { code: 2, text: /b .*cannot run this job.*run mesh allow requirements on it/ })
    await b.output('mesh allow requirements')
    const matched = await run('--requirements auto --wait')
    t.match(matched, { code: 0, text: 'installing 1 package: metric' })
    t.same(matched.text.match(/version \d/g), ['version 2', 'version 2'])
  }
)
