// starts processes
import { existsSync, readdirSync, readFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { deviceOptions, taskDevices } from '../../cli/slurm/devices.ts'
import { portsOf } from '../../cli/slurm/peers.ts'
import { jsonLines, until } from '../processes/cluster.ts'
import { SlurmCluster, slurmUnavailable } from './slurm-cluster.ts'

const TRAIN = "deploy/slurm/train.sbatch --model 'mlp?hidden=16' --data 'digits?train=6000&test=100' --batch 8 --lr 0.002 --epochs 1"
const options = () => ({ skip: slurmUnavailable(), timeout: 380_000 })
t.setTimeout(900_000)

/** Returns the events in the run folder of a job. */
function eventsOf({ home }: SlurmCluster, job: string): any[] {
  const path = join(home, `runs/slurm-${job}/metrics.jsonl`)
  return existsSync(path) ? jsonLines(readFileSync(path, 'utf8')) : []
}

/** Waits until the newest generation of a job has `count` trainers and has made progress. */
async function trainsWith(slurm: SlurmCluster, job: string, count: number): Promise<void> {
  const isTraining = () => {
    const events = eventsOf(slurm, job)
    const last = events.findLastIndex(event => event.type === 'generation')
    return events[last]?.members.length === count && events.slice(last).some(event => event.type === 'metrics')
  }
  await until(`${count} trainers`, isTraining, 180_000).catch(error => {
    throw new Error(`${error.message}:\n${slurm.log(job)}`)
  })
}

t.test('srun mesh join forms one mesh with the allocated devices, and its nodes exit with 0 on SIGTERM', options(), async t => {
  const slurm = await SlurmCluster.start(t)
  await slurm.sh('mesh key new && echo "key: mesh.key" > node.yaml')
  // Another program holds the job's first port on the first host.
  const squatter = `node -e "net.createServer(socket => socket.destroy()).listen(${portsOf(1)[0]}, () => fs.writeFileSync('held', ''))"`
  const script = `${squatter} & until [ -e held ]; do sleep 0.1; done; srun mesh join --key mesh.key --no-mdns --json; code=$?; kill $!; exit $code`
  const job = await slurm.submit(`sbatch --nodelist=n08,n09 --ntasks=3 --wrap '${script.replaceAll("'", `'\\''`)}'`)
  await slurm.shows(job, /("type":"joined"[\s\S]*){3}/)
  const folders = jsonLines(slurm.log(job)).flatMap(line => (line.type === 'joined' ? [line.node] : []))
  t.same(folders.sort(), ['slurm-1-n08', 'slurm-1-n08-1', 'slurm-1-n09'])
  const members = await until('three members', async () => {
    const { members } = JSON.parse(await slurm.sh('mesh status --json'))
    return members.filter((member: any) => member.devices.length > 0).length === 3 ? members : undefined
  })
  for (const { devices, labels } of members) {
    t.same(
      devices.map(({ kind, threads = 1 }: any) => [kind, threads]),
      [['cpu', 1]],
      'a task uses only its one CPU'
    )
    t.equal(labels['slurm-job'], job)
  }
  const other = await slurm.submit(`sbatch --nodelist=n10 --wrap 'srun mesh join --config node.yaml --no-mdns --slurm-job ${job}'`)
  await slurm.shows(other, /node slurm-2-n10 has joined the mesh/)
  await slurm.sh(`scancel --signal=TERM ${job} ${other}`)
  t.equal(await slurm.outcome(other), 'COMPLETED 0')
  t.equal(await slurm.outcome(job), 'COMPLETED 0')

  // The GPUs are not real, so no node is started. This checks how the variables that Slurm sets for them are read.
  for (const [flags, expected] of [
    ['--ntasks=1 --gres=gpu:2', ['0,1']],
    ['--ntasks=2 --gres=gpu:2', ['0', '1']],
    ['--ntasks=2 --gpus-per-node=1', ['', '0']],
    ['--ntasks=2 --gpus-per-task=1', ['0', '1']]
  ] as const) {
    const tasks = jsonLines(`${await slurm.sh(`srun --nodes=1 ${flags} node -p 'JSON.stringify(process.env)'`)}\n`).map(taskDevices)
    t.same(tasks.map(task => task?.gpus.join()).sort(), expected, flags)
    for (const task of tasks) t.hasStrict(deviceOptions({}, task!), { gpus: task!.gpus.length, cpus: 0 })
  }
})

t.test('train.sbatch trains a model with the help of a second allocation, and exits with the status of mesh train', options(), async t => {
  const slurm = await SlurmCluster.start(t)
  const job = await slurm.submit(`sbatch --nodes=2 ${TRAIN}`)
  await trainsWith(slurm, job, 2)
  // The job must not finish before the second allocation has joined.
  slurm.setBatchTime(300)
  const second = await slurm.submit(`sbatch --nodelist=n10 deploy/slurm/join.sbatch ${job}`)
  await trainsWith(slurm, job, 3)
  t.match(await slurm.sh(`srun --jobid=${job} --overlap --nodes=1 --ntasks=1 mesh status --node slurm-${job}-batch`), `slurm-job=${second}`)
  slurm.setBatchTime(0)
  t.equal(await slurm.outcome(job), 'COMPLETED 0', { log: slurm.log(job) })
  t.ok(existsSync(join(slurm.home, `runs/slurm-${job}/model.onnx`)))
  t.equal(await slurm.outcome(second), 'COMPLETED 0', { log: slurm.log(second) })
  t.same(readdirSync(join(slurm.home, '.local/state/gradmesh')), [], 'no key or state folder is left')

  const late = await slurm.submit(`sbatch deploy/slurm/join.sbatch ${job}`)
  const invalid = await slurm.submit('sbatch deploy/slurm/train.sbatch --model lenet --data digits --epochs none')
  t.equal(await slurm.outcome(late), 'FAILED 2')
  t.match(slurm.log(late), `job ${job} is not a running job`)
  await t.rejects(slurm.sh(`mesh join --key mesh.key --slurm-job ${job}`), { code: 2, stderr: /the job is completed/ })
  t.equal(await slurm.outcome(invalid), 'FAILED 2')
  t.match(slurm.log(invalid), '--epochs takes a whole number')
})

t.test('a job that is preempted or near its time limit saves its last step, and resumes from it', options(), async t => {
  const slurm = await SlurmCluster.start(t)
  const job = await slurm.submit(`sbatch --nodelist=n08,n09 ${TRAIN}`)
  await trainsWith(slurm, job, 2)
  const before = eventsOf(slurm, job).findLast(event => event.type === 'metrics').step
  const urgent = await slurm.submit('sbatch --partition=urgent --nodelist=n08 --exclusive --wrap true')
  t.equal(await slurm.outcome(urgent), 'COMPLETED 0')
  // Slurm delays a requeued job by two minutes.
  await until('the job to be requeued', async () => (await slurm.sh(`squeue -h -t all -j ${job} -o %T`)) === 'PENDING')
  await slurm.sh(`scontrol update JobId=${job} StartTime=now`)
  const [, saved] = await slurm.shows(job, /resuming from checkpoint \S+\/(\d+)/)
  t.ok(Number(saved) >= before, `the checkpoint of step ${saved} includes step ${before}`)

  const later = await until('a later step', () => eventsOf(slurm, job).find(e => e.type === 'metrics' && e.step > Number(saved))?.step)
  // This is the signal that the script requests before its time limit.
  await slurm.sh(`scancel --batch --signal=TERM ${job}`)
  t.equal(await slurm.outcome(job), 'FAILED 1')
  const checkpoints = readdirSync(join(slurm.home, `runs/slurm-${job}/checkpoints`))
  t.ok(Math.max(...checkpoints.map(Number)) >= later, `one of the checkpoints ${checkpoints} includes step ${later}`)
})
