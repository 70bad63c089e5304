import { readdirSync } from 'node:fs'
import t from 'tap'
import { Network, networkUnavailable, startMesh } from '../../hosts/index.ts'
import { findPython } from '../support/programs.ts'

const { path: python, skip } = findPython('torch')
const options = { skip: skip || networkUnavailable(), timeout: 200_000 }
t.setTimeout(options.timeout)

const SCRIPT = `import os, socket, time, torch, gradmesh
out = f"results/{socket.gethostname()}"
os.makedirs(out)
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
job = gradmesh.attach(model, optimizer)
for epoch in job.epochs(1):
    for step in job.steps(torch.utils.data.DataLoader(torch.ones(40_000, 1), 4)):
        for x in step:
            time.sleep(0.05)
            model(x).mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if os.path.exists("/tmp/enough"):
            break
torch.save(model.state_dict(), f"{out}/model.pt")
print(f"saved {out}/model.pt")
`

t.test("the log says which of the job's folders a new main trainer's name stands for", options, async t => {
  const network = new Network(t, { python })
  const [home, away] = ['home', 'away'].map(name => network.addHost(name))
  await startMesh([home, away], ['--python'])
  home.write({ 'project/train.py': SCRIPT })
  const job = home.start('mesh train train.py', { cwd: 'project' })
  await job.waitFor(/step \d+ .* 2 trainers/)
  await home.output('mesh drain home')
  await job.waitFor(/continuing with 1 trainer/)
  away.write({ '/tmp/enough': '' })
  const { code, text } = await job.ended
  t.equal(code, 0, text)
  t.match(text, /script says results\/away for results\/home\n.*saved results\/away\/model.pt/s)
  t.same(readdirSync(home.path('project/results'), { recursive: true }), ['home', 'home/model.pt'])
})
