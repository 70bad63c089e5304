import { execFileSync } from 'node:child_process'
import { copyFileSync, existsSync, mkdirSync } from 'node:fs'
import { join } from 'node:path'
import { DatabaseSync } from 'node:sqlite'
import t from 'tap'
import { Cluster, ended } from '../../../processes/cluster.ts'
import { script } from '../../fixtures/attach/helpers.ts'
import { findPython, findToolsPython } from '../../support/programs.ts'

const [python, tools] = [findPython('torch'), findToolsPython('mlflow')]
t.setTimeout(600_000)

t.test(
  "a job is one run in the project's mlflow.db, through a change of its main trainer",
  { skip: python.skip || tools.skip },
  async t => {
    const cluster = await Cluster.create(t, { fullSpeed: true })
    const [project, marker] = ['project', 'died'].map(name => join(cluster.folder, name))
    mkdirSync(project)
    copyFileSync(script('local_mlflow.py'), join(project, 'train.py'))
    const packages = String(execFileSync(tools.path, ['-c', 'import site; print(site.getsitepackages()[0], end="")']))
    const args = ['train', 'train.py', '--embedded', '--python', python.path, '--trainers', '2', '--', packages, marker]
    const { child, output } = cluster.command(args, { MLFLOW_DISABLE_TELEMETRY: 'true' }, ['env', '-C', project])
    await ended(child)
    t.same([child.exitCode, existsSync(marker)], [0, true], output())
    const database = new DatabaseSync(join(project, 'mlflow.db'))
    t.teardown(() => database.close())
    const column = (query: string) => database.prepare(query).all().flatMap(Object.values)
    t.same(column('select status from runs'), ['FINISHED'])
    t.same(column('select step from metrics order by step'), [1, 2, 3, 4, 5, 6, 7, 8])
  }
)
