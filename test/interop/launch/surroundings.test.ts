// A job has the files and the packages that its script would have under plain Python, or it stops.
import t from 'tap'
import { HOME, Network, networkUnavailable, startMesh, startNode } from '../../hosts/index.ts'
import { findPython } from '../support/programs.ts'

const { path: python, skip: lacksPython } = findPython('torch', 'pip')
const options = { skip: lacksPython || networkUnavailable(), timeout: 600_000 }

const SCRIPT = `import os, sys
if not os.path.exists("download.txt"):
    open("download.txt", "w").write("the same")
open("download.txt").read()
if "labels" in sys.argv:
    print("labels", open("data/labels.txt").read())
if "settings" in sys.argv:
    print("has settings", os.path.exists("local.json"))
if "checkpoint" in sys.argv:
    print("resumes", os.path.exists("last.pt"))
    import torch
    torch.ones((), requires_grad=True).backward()
    open("last.pt", "w").write("rank " + os.environ["RANK"])
`

t.test('a script stops if it finds other files on a machine than the user has', options, async t => {
  const network = new Network(t, { python })
  const [a, b] = ['a', 'b'].map(name => network.addHost(name))
  await startMesh([a!, b!], ['--python'])
  const ignored = { 'data/labels.txt': '0 1 1', 'local.json': '{}', 'last.pt': 'weights', 'download.txt': 'the same' }
  const project = { ...ignored, '.gitignore': 'data\nlocal.json\nlast.pt\ndownload.txt\n', 'train.py': SCRIPT }
  a!.write(Object.fromEntries(Object.entries(project).map(([path, content]) => [`project/${path}`, content])))
  b!.write({ 'project/data/labels.txt': '0 1 0' })
  const mesh = (command: string) => a!.run(`mesh ${command}`, { cwd: 'project' })

  t.match(await mesh('run --nnodes 2 train.py -- labels'), { code: 1, text: /on b .*, the script uses .* pass --share data\/labels.txt,/ })
  t.match(await mesh('run --nnodes 2 train.py -- checkpoint'), { code: 1, text: /on b .*, the script uses .* pass --share last.pt,/ })
  const sweep = await mesh('sweep train.py --vary size=1,2 --exclude a -- settings')
  t.match(sweep, { code: 1, text: /on b .*, the script uses .* pass --share local.json,/ })

  b!.write({ 'project/data/labels.txt': '0 1 1' })
  const shared = await mesh('run --nnodes 2 --share local.json --share last.pt train.py -- labels settings checkpoint')
  t.equal(shared.code, 0, shared.text)
})

t.test("a job has the packages of the command's virtual environment, or is refused", options, async t => {
  const a = new Network(t, { python }).addHost('a')
  const install = async (environment: string, versions: Record<string, string>) => {
    await a.output(`${python} -m venv --system-site-packages --without-pip ${environment}`)
    const site = (await a.output([`${HOME}/${environment}/bin/python`, '-c', 'import site; print(site.getsitepackages()[0])'])).trim()
    for (const [name, version] of Object.entries(versions)) {
      const info = `${name}-${version}.dist-info`
      const [needs, imports] = name === 'outer' ? ['Requires-Dist: inner\n', 'import inner\n'] : ['', '']
      const files = {
        [`${name}.py`]: `${imports}VERSION = "${version}"\n`,
        [`${info}/METADATA`]: `Metadata-Version: 2.1\nName: ${name}\nVersion: ${version}\n${needs}`,
        [`${info}/WHEEL`]: 'Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: py3-none-any\n'
      }
      files[`${info}/RECORD`] = [...Object.keys(files), `${info}/RECORD`].map(path => `${path},,\n`).join('')
      a.write(Object.fromEntries(Object.entries(files).map(([path, text]) => [`${site.slice(HOME.length + 1)}/${path}`, text])))
    }
  }
  await install('old', { outer: '1.0', inner: '1.0', unused: '1.0' })
  await install('new', { outer: '1.0', inner: '2.0', unused: '2.0' })
  await install('alike', { outer: '1.0', inner: '1.0', unused: '2.0' })
  await startNode(a, ['--python', `${HOME}/old/bin/python`, '--allow-requirements'])
  a.write({ 'project/show.py': 'import outer\nprint("imported", outer.inner.VERSION)\n' })
  const from = (environment: string, command: string) =>
    a.run(`mesh ${command}`, { cwd: 'project', env: { VIRTUAL_ENV: `${HOME}/${environment}` } })

  for (const command of ['run show.py', 'train show.py', 'sweep show.py --vary size=1,2'])
    t.match(await from('new', command), { code: 2, text: /inner is 1.0 instead of 2.0; for yours, .* --requirements auto/ }, command)
  t.match(await from('new', 'run --requirements auto show.py'), { code: 0, text: /imported 2.0/ })
  t.match(await from('new', `run --python ${HOME}/old/bin/python show.py`), { code: 0, text: /imported 1.0/ })
  t.match(await from('alike', 'run show.py'), { code: 0, text: /imported 1.0/ })
})
