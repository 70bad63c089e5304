import t from 'tap'
import { findPython } from '../support/programs.ts'
import { options, startLab } from './lab.ts'

const { skip } = findPython('torch', 'pytorch_lightning', 'accelerate')
t.setTimeout(options.timeout)

t.test('on two hosts', options, async t => {
  const lab = await startLab(t, 'ab')
  const run = (line: string, files = {}) => lab.run(`--all-trainers ${line}`, files).ended

  await t.test('an installed command and a shell script run on each rank', async t => {
    for (const flag of ['', '--no_python']) t.match(await run(`${flag} printenv -- RANK`), { code: 0, text: /\[rank 1\] 1\n/ })
    const { text } = await run("go.sh -- '{6/world_size}'", { 'go.sh': 'echo "$RANK got $1"\n' })
    t.match(text, '1 got 3')
    t.match(text, /losing one pauses this job.*--on-split continue/)
    t.match(await run('--no-python absent'), { code: 1, text: /code 127: absent cannot be started/ })
  })

  await t.test("torchrun's flags are taken, and bad input is refused", async t => {
    const { text } = await run('--standalone --nproc_per_node=1 --master_port 1 --rdzv-id=x printenv WORLD_SIZE')
    t.match(text, /--rdzv-id, --master-port have no effect.*\[rank 0\] 1\n/s)
    t.match((await run('--standalone --nproc_per_node=1 --numa-binding node printenv GRADMESH_NUMA_BINDING')).text, /\[rank 0\] 1\n/)
    const refusals = {
      absent: /no such command/,
      '--node_rank 1 epochs.py': /run it once/,
      '--world-sizes 4,8 epochs.py': /no number of ranks suits/,
      '--world-sizes 0 epochs.py': /such as 2,4,8/,
      '--no-python -m epochs': /cannot be combined/
    }
    for (const [line, text] of Object.entries(refusals)) t.match(await run(line), { code: 2, text })
  })

  await t.test('Lightning, and Accelerate under a launcher, get the weight of one process', { skip }, async t => {
    for (const line of ['frameworks.py -- lightning', '--per-node torchrun -- frameworks.py accelerate']) {
      const { code, text } = await run(`${line} '{4/world_size}'`)
      t.same([code, text.match(/weight \S+/g)], [0, ['weight 2.5', 'weight 2.5']], text)
    }
  })

  await t.test('a script for one process is stopped before its first step, unless it knows its rank', { skip }, async t => {
    const step = 'import os, torch\ntorch.ones(1, requires_grad=True).sum().backward()\nprint("has trained")\n'
    const files = { 'one.py': step, 'each.py': `${step}print(os.environ["RANK"])\n` }
    const { code, text } = await run('one.py', files)
    t.match({ code, text }, { code: /[12]/, text: /no common process group.* mesh python/ })
    t.notMatch(text, 'has trained')
    t.equal((await run('each.py', files)).text.match(/has trained/g)?.length, 2)
  })
})
