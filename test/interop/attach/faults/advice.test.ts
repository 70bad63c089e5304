// starts processes
import t from 'tap'
import { Network, networkUnavailable, startMesh } from '../../../hosts/index.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip: noPython } = findPython('transformers')
const skip = noPython || networkUnavailable()

/** The source of an unchanged Trainer script. `fault` runs in each pass after the fifth step, which is in the second epoch. */
const trainer = ({ fault = 'pass', lr = 0.1, samples = 16 }) => `import sys, time, torch
from transformers import Trainer, TrainingArguments

class Model(torch.nn.Linear):
    def forward(self, x, labels):
        loss = (super().forward(x) - labels).square().mean()
        if trainer.state.global_step >= 5:
            ${fault}
        return {"loss": loss}

assert sys.argv[1:] == ["it's mine"]
data = [{"x": torch.tensor([i / 16]), "labels": torch.ones(1)} for i in range(${samples})]
args = TrainingArguments("out", learning_rate=${lr}, num_train_epochs=3, per_device_train_batch_size=4, lr_scheduler_type="constant",
    save_strategy="no", report_to=[], disable_tqdm=True)
trainer = Trainer(Model(1, 1), args, train_dataset=data)
trainer.train()
print("the rate is", trainer.optimizer.param_groups[0]["lr"])
`

const COUNTER = `import os, pathlib, sys, time
mark = pathlib.Path("mark")
if "wait" in sys.argv:
    print("sleeping", flush=True)
    time.sleep(600)
if not mark.exists():
    mark.write_text("saved")
    sys.exit(1)
print("found", mark.read_text(), sys.argv[1])
`

t.setTimeout(900_000)

t.test('a user on two hosts follows only what the terminal says', { skip }, async t => {
  const network = new Network(t, { python })
  const [a, b] = ['a', 'b'].map(name => network.addHost(name))
  await startMesh([a, b], ['--python'])
  const start = (command: string) => a.start(`exec ${command}`, { cwd: 'project' })
  const run = async (command: string, expected: number): Promise<string> => {
    const { code, text } = await start(command).ended
    if (code !== expected) throw new Error(`${command} ended with ${code}:\n${text}`)
    return text
  }
  const after = (words: string, text: string): string => new RegExp(`${words}: (mesh [^;\n]*)`).exec(text)![1]
  const edit = (options: Parameters<typeof trainer>[0]) => a.write({ 'project/train.py': trainer(options) })

  await t.test('through an exception, a typo, a NaN, Ctrl-C and other data', async t => {
    edit({ fault: 'raise KeyError("the bug")' })
    const resume = after('resume from it with', await run(`mesh train train.py --trainers 2 -- "it's mine"`, 1))
    edit({ fault: 'loss = (' })
    t.match(await run(resume, 2), /SyntaxError/)

    edit({ fault: 'loss = loss * torch.nan', lr: 0.05 })
    const diverged = await run(resume, 1)
    t.equal(diverged.match(/lr of AdamW is 0.1 in the checkpoint and 0.05 in the script; the job uses the script's/g)?.length, 1)
    t.notMatch(diverged, /--lr/)

    edit({ lr: 0.01, samples: 20 })
    const earlier = after('earlier epoch with', await run(after('resume from it with', diverged), 2))
    edit({ fault: 'print("slow", flush=True); time.sleep(2)', lr: 0.01, samples: 20 })
    const slow = start(earlier)
    await slow.waitFor(/results in[\s\S]*^slow/m)
    const stopped = await run(after('stop it', (await slow.interrupt()).text), 0)
    const fetched = await run(after('its checkpoints', stopped), 0)

    edit({ lr: 0.01, samples: 20 })
    const stale = start(after('resume with', fetched))
    await stale.waitFor(/train\.py has changed[\s\S]*results in/)
    const { text } = await stale.interrupt()
    await run(after('stop it', text), 0)
    await run(after('its results', text), 0)
    const done = await run(after('stop it and run', text), 0)
    t.match(done, /the rate is 0.01\n/)
    t.notMatch(done, /^slow|in the checkpoint/m)
  })

  await t.test('past an abandoned job, a preemption and a failure of mesh run', async t => {
    a.write({ 'project/count.py': COUNTER })
    const abandoned = start('mesh run --nnodes 2 count.py -- wait')
    await abandoned.waitFor(/sleeping/)
    const log = start(after('Follow it', (await abandoned.interrupt()).text))
    const [, urgent] = /job (\w+) has begun/.exec(await run('mesh run --nnodes 2 --priority 9 --detach count.py -- wait', 0))!
    await log.waitFor(new RegExp(`was preempted.*gives way to job ${urgent}`))
    await run(after('stop it', abandoned.output()), 0)

    const waiting = start(`mesh run --nnodes 1 --max-restarts 0 --out ../first count.py -- 'two words'`)
    await run((await waiting.waitFor(/to end it, run: (mesh stop \w+)/))[1], 0)
    const { text } = await waiting.ended
    await run('rm mark', 0)
    t.match(await run(after('resume with', text), 0), /found saved two words/)
  })
})
