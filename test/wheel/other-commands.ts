// The parts of the user's day that run each remaining command once.
import assert from 'node:assert/strict'
import { readFileSync } from 'node:fs'
import { blocksOf } from '../docs/markdown.ts'
import type { Lab } from './lab.ts'

const SECRET = 'the-secret-of-the-servers-of-this-test'
const SMALL_JOB = "--model 'mlp?hidden=16' --data 'digits?train=200&test=50'"

const TORCHRUN_SCRIPT = `import pathlib, torch, torch.distributed as dist
dist.init_process_group("gloo")
total = torch.tensor(dist.get_rank() + 1)
dist.all_reduce(total)
if dist.get_rank() == 0:
    pathlib.Path("total.txt").write_text(str(total.item()))
dist.destroy_process_group()
`

const TASK = `import gradmesh
with gradmesh.connect() as mesh:
    task = mesh.tasks.start("counter/a", "add", 1)
    print("task", task, "gave", mesh.tasks.result(task))
`

const COUNTER = blocksOf('docs/actors/deploying.md').find(({ language }) => language === 'ts')!.code

/** A row is `high` if its first column is at least 10. */
const TABLE = `a,b,label\n${Array.from({ length: 200 }, (_, i) => `${i % 20},${i % 7},${i % 20 >= 10 ? 'high' : 'low'}\n`).join('')}`

export async function runTorchrunScript(lab: Lab): Promise<void> {
  lab.node3.write({ 'project/ranks.py': TORCHRUN_SCRIPT })
  await lab.run('mesh run ranks.py --nnodes 2 --nproc-per-node 1', /done/)
  assert.equal(lab.node3.read('project/total.txt'), '3')
}

/** The script also reads a descriptor that the shell has passed on. */
export async function runOwnLoop(lab: Lab): Promise<void> {
  const loop = readFileSync(new URL('../interop/fixtures/scripts/own-loop.py', import.meta.url), 'utf8')
  lab.node3.write({ 'project/own_loop.py': `${loop}print(open(sys.argv[1]).read())` })
  const weightsOf = (text: string): number => Number(/^weights (\S+)$/m.exec(text)![1])
  const expected = weightsOf(await lab.run('python own_loop.py /dev/null', /weights/))
  const text = await lab.run('mesh python --trainers 3 own_loop.py <(echo piped)', /piped[\s\S]*divided 12 of 12 calls/)
  assert.ok(Math.abs(weightsOf(text) / expected - 1) < 1e-10, `plain Python gives ${expected}, but not:\n${text}`)
}

export async function useModels(lab: Lab): Promise<void> {
  lab.node3.write({ 'project/table.csv': TABLE, 'project/new.csv': 'a,b\n19,3\n' })
  await lab.run('mesh data show table.csv', /high/)
  const job = "--model 'mlp?hidden=16' --data table.csv --test-fraction 0.2 --batch 4 --trainers 2 --min-accuracy 0.8"
  await lab.run(`mesh train ${job} --share-data --name table --out runs/table`, /accuracy/)
  await lab.run('mesh test runs/table --share-data --trainers 1', /accuracy/)
  await lab.run('mesh predict runs/table new.csv', /high/)
  await lab.run('mesh features runs/table --layers ip1 --share-data --trainers 1 --out features.parquet', /features\.parquet/)
  await lab.run('mesh export runs/table --with-preprocessing --out table.onnx', /table\.onnx/)
  const server = lab.start(`GRADMESH_HTTP_TOKEN=${SECRET} mesh serve runs/table --replicas 1`)
  await server.waitFor(/:8000/)
  await lab.run(`curl --silent --oauth2-bearer ${SECRET} -F file=@new.csv http://127.0.0.1:8000/v2/models/table/predict`, /high/)
  await server.interrupt()
  await lab.run(`mesh sweep ${SMALL_JOB} --epochs 1 --vary lr=0.01,0.02`, /best/)
}

export async function manageJobs(lab: Lab): Promise<void> {
  const { node2, node3 } = lab
  await lab.run('mesh jobs', /resumed +done/, node2)
  await lab.run('mesh logs resumed', /epoch 5: 12,000 samples committed/, node2)
  await lab.run('mesh fetch resumed --out fetched', /fetched/, node2)
  assert.deepEqual(readFileSync(node2.path('fetched/project-files/model.pt')), readFileSync(node3.path('project/model.pt')))
  await lab.run('mesh pin second', /is pinned/)
  await lab.run('mesh retention', /second .*pinned/)
  await lab.run('mesh unpin second', /is not pinned/)
  await lab.run('mesh rm second', /deleted/)
  await lab.run('mesh clean fetched', /free|nowhere else/, node2)
  await lab.run('mesh usage', /user/)
}

/** These commands need no mesh. */
export async function useTools(lab: Lab): Promise<void> {
  const { laptop } = lab
  laptop.write({ 'port/train.py': lab.node3.read('project/train.py') })
  await lab.run('mesh doctor', /addon: kernels/, laptop)
  await lab.run('mesh verify train.py', /the runs agree/, laptop, 'port')
  await lab.run('mesh model list', /lenet/, laptop)
  await lab.run('mesh model convert lenet lenet.onnx', /lenet\.onnx/, laptop)
  await lab.run('mesh model show lenet.onnx', /431,080/, laptop)
  await lab.run('mesh simulate --model lenet --trainers 4 --network 10gbe', /allreduce/, laptop)
  await lab.run(
    `mesh compare ${SMALL_JOB} --strategy allreduce --strategy gossip --trainers 2 --samples 400 --seeds 1 --no-baselines`,
    /report\.html/,
    laptop
  )
  await lab.run('mesh completion bash', /complete /, laptop)
  await lab.run('mesh key new', /mesh\.key/, laptop)
  await lab.run('mesh pack --out packed.tar.gz', /packed\.tar\.gz/, laptop)
}

export async function useActors(lab: Lab): Promise<void> {
  const run = (line: string, expected: RegExp) => lab.run(line, expected, lab.node2)
  lab.node2.write({ 'counter.ts': COUNTER })
  await run('mesh policy', /network: none/)
  await run('mesh deploy counter.ts', /counter/)
  await run('mesh call counter/a add 2', /^2$/m)
  for (const line of ['mesh actors', 'mesh ps', 'mesh top --times 1', 'mesh state list']) await run(line, /counter/)
  await run('mesh tasks', /no tasks/)
  await run('mesh kill counter/a', /counter\/a/)
  await run('mesh state get counter/a', /"n": ?2/)
  await run(`mesh state set counter/a '{"n": 40}'`, /counter\/a/)
  await run('mesh state export counters.jsonl', /1 actor/)
  await run('mesh erase counter/a', /counter\/a/)
  await run('mesh state import counters.jsonl', /1 actor/)
  await run('mesh call counter/a add 2', /^42$/m)
  await run('mesh backup mesh.backup', /1 actor/)
  await run('mesh restore mesh.backup --check', /whole/)
  await run('mesh env counter STEP=1', /STEP/)
  const watcher = lab.start('mesh dev counter.ts', lab.node2)
  await watcher.waitFor(/watching/)
  await watcher.interrupt()
  lab.node2.write({ 'task.py': TASK })
  const [, task] = /^task (\S+) gave 43$/m.exec(await run('python task.py', /gave 43/))!
  await run('mesh tasks list --status done', /1 task: 1 done/)
  await run(`mesh tasks cancel ${task}`, /had already finished: done/)
  await run('mesh tasks retry --failed', /no task is failed/)
  await run('mesh undeploy counter', /counter/)
}

export async function shareWithPeople(lab: Lab): Promise<void> {
  const { node2, laptop } = lab
  const server = lab.start(`mesh ui --host ${node2.address} --tls --json`, node2)
  const { url, fingerprint } = JSON.parse((await server.waitFor(/^\{.*"type":"http".*\n/m))[0])
  const { token } = JSON.parse(await lab.run('mesh token create ada --role submit --json', /"token"/, node2))
  await lab.run(`mesh login ${url} --fingerprint ${fingerprint} <<< ${token}`, /ada/, laptop)
  await lab.run('mesh jobs', /resumed/, laptop)
  await lab.run('mesh logout', /logged out/, laptop)
  await lab.run('mesh token list', /ada +submit/, node2)
  await lab.run('mesh token revoke ada', /ada/, node2)
  await lab.run('mesh audit', /ada/, node2)
  await lab.run(`GRADMESH_HTTP_TOKEN=${SECRET} mesh token --actor counter/a`, /^\S{20,}$/m, node2)
  await server.interrupt()
  const [invite] = /gm2\S+/.exec(await lab.run('mesh invite --once', /gm2/, node2))!
  await lab.run('mesh invite list', /node2/, node2)
  await lab.run(`mesh invite withdraw ${invite}`, /withdr/, node2)
}

/** Two of the three machines are lost for good during a job. */
export async function endTheMesh(lab: Lab): Promise<void> {
  await lab.run('mesh allow requirements', /installs the packages/)
  await lab.run('mesh drain node2', /node2/)
  await lab.run('mesh drain node2 --undo', /node2/)
  await lab.run('mesh key rotate new.key', /new\.key/, lab.node1)
  const job = lab.start(`mesh train --model 'mlp?hidden=16' --data digits --epochs 1000 --name long`)
  await job.waitFor(/step \d+/)
  for (const host of [lab.node1, lab.node2]) host.powerOff()
  await job.waitFor(/mesh recover/)
  await lab.run('mesh recover long --force', /no longer waits for node/)
  await job.waitFor(/continuing with 1 trainer/)
  await lab.run('mesh stop long', /stop/)
  await job.ended
  await lab.run('mesh revoke node2', /no longer a member/)
  await lab.run('mesh leave', /left/)
}
