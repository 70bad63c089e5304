// Runs five programs that do not import gradmesh from the installed wheel, on three hosts of which the main trainer's loses power.
// GRADMESH_TEST_WHEEL may name a wheel that has been built already.
import { execFileSync } from 'node:child_process'
import { chmodSync, mkdtempSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { pathToFileURL } from 'node:url'
import t from 'tap'
import { evaluatorOf } from '../../../jobs/coordinator/group.ts'
import { installInEnvironment } from '../../../scripts/release/environment.ts'
import { buildWheel } from '../../../scripts/release/wheel.ts'
import { Network, networkUnavailable, startMesh, startNode } from '../../hosts/index.ts'
import { findPython } from '../../interop/support/programs.ts'
import { jsonLines, until } from '../../processes/cluster.ts'

const TRAINER =
  '--output_dir out --use_cpu --bf16 false --report_to none --disable_tqdm true --max_steps 60 --logging_steps 10 --save_steps 25 ' +
  '--optim sgd --learning_rate 0.05 --per_device_train_batch_size 4 --gradient_accumulation_steps'
const FILES = '--train_file texts/train.json --validation_file texts/test.json --do_train --do_eval'
const PROGRAMS = [
  { script: 'run_clm.py', example: 'language-modeling', args: `${TRAINER} 2 --model_name_or_path llama --block_size 8 ${FILES}` },
  { script: 'run_glue.py', example: 'text-classification', args: `${TRAINER} 2 --model_name_or_path bert --max_seq_length 12 ${FILES}` },
  {
    script: '-m trl.scripts.sft',
    args: `${TRAINER} 3 --model_name_or_path llama --dataset_name texts --use_peft --lora_r 64 --lora_dropout 0 --lora_target_modules q_proj`
  },
  { script: 'embed.py', args: `${TRAINER} 3` },
  {
    script: 'classify.py',
    args: 'fit --seed_everything 1 --trainer.max_epochs 3 --trainer.default_root_dir out --optimizer SGD --optimizer.lr 0.1'
  }
]

const PACKAGES = ['trl', 'peft', 'sentence_transformers', 'evaluate', 'pytorch_lightning', 'jsonargparse', 'tensorboard']
const { path: basePython, skip: noPython } = findPython(...PACKAGES)
const examples = process.env.GRADMESH_TRANSFORMERS_EXAMPLES
const root = join(import.meta.dirname, '../../..')
const IN_PROJECT = { cwd: 'project' }
const timeout = 1_800_000
t.setTimeout(timeout)

t.test("unchanged programs end with stock's weights and files", { skip: noPython || networkUnavailable(), timeout }, async t => {
  const folder = mkdtempSync(join(tmpdir(), 'gm-unchanged-'))
  t.teardown(() => rmSync(folder, { recursive: true, force: true }))
  chmodSync(folder, 0o755)
  const wheel = process.env.GRADMESH_TEST_WHEEL ?? buildWheel('local', folder)
  const { python, env } = installInEnvironment(wheel, folder, basePython)
  const network = new Network(t, { python, folders: [folder], env: { PATH: env.PATH!, HF_HUB_OFFLINE: '1' } })
  // The slow links leave time to cut the power in the middle of a job.
  const hosts = ['a', 'b', 'c'].map(name => network.addHost(name, { megabits: 5 }))
  const laptop = network.addHost('laptop')
  laptop.write({ project: new URL('project', import.meta.url) })
  await laptop.output('python prepare.py', IN_PROJECT)
  const nodes = await startMesh(hosts, ['--python'])
  const submitter = await startNode(laptop, ['--python', '--gpus', '0', '--cpus', '0'], { invitedBy: nodes[0] })
  const living = async () => (await submitter.client.status()).members.filter(member => member.state === 'alive' && member.release)

  for (const [number, { script, example, args }] of PROGRAMS.entries()) {
    const skip = example && !examples && "set GRADMESH_TRANSFORMERS_EXAMPLES to examples/pytorch in a clone of transformers' repository"
    await t.test(script, { skip, timeout }, async t => {
      if (example) laptop.write({ [`project/${script}`]: pathToFileURL(join(examples!, example, script)) })
      await laptop.output(`rm -rf out && python ${script} ${args} && mv out ../stock-${number}`, IN_PROJECT)
      await until('all nodes', async () => (await living()).length === 4)

      const job = laptop.start(`mesh train ${script} --json --log-every 1 --trainers 2..3 -- ${args}`, IN_PROJECT)
      const latest = (type: string) => jsonLines(job.output()).findLast(event => event.type === type)
      const isDue = () => latest('generation')?.members.length === 3 && latest('metrics')?.step >= 8
      await until('three trainers', () => isDue() || job.child.exitCode !== null, timeout)
      if (job.child.exitCode !== null) return void t.fail('the job has ended too early', { text: job.output() })
      const id = latest('submitted')!.job
      const { members } = await submitter.client.job(id)
      const main = evaluatorOf(
        id,
        members.map(member => member.trainer)
      )
      const { host } = nodes.find(node => members.some(member => member.trainer === main && member.peer === node.peer))!
      host.powerOff()
      t.comment(`${host.name} has lost power at step ${latest('metrics')!.step}`)

      const { code, text } = await job.ended
      host.powerOn()
      await startNode(host, ['--python'])
      t.equal(code, 0, 'the job succeeds', { text })
      t.equal(latest('generation')!.members.length, 2, 'two trainers have finished it')
      const compare = [join(import.meta.dirname, 'project/compare.py'), laptop.path(`stock-${number}`), laptop.path('project/out')]
      const variables = { ...process.env, PYTHONPATH: `${root}/python:${root}/python/tests` }
      t.equal(execFileSync(basePython, compare, { env: variables, encoding: 'utf8' }).trim(), 'equal')
    })
  }
})
