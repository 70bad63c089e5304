// A stranger has published packages under a lab's names. Both indexes are servers of this test.
import { readdirSync, readFileSync, writeFileSync } from 'node:fs'
import t from 'tap'
import { withUpload } from '../../../../cli/upload/job.ts'
import { extractArchive } from '../../../../files/projects/index.ts'
import { UPLOAD_PREFIX } from '../../../../node/service-types.ts'
import { OWN_PYTHON_VARIABLE } from '../../../../training/names/pytorch.ts'
import { PackageLab, PUBLISHED, run, uv, versions } from '../../support/packages.ts'
import { findPython } from '../../support/programs.ts'

const { path: python, skip } = findPython('pip', 'packaging')
const timeout = 600_000
t.setTimeout(timeout)
const withUv = { skip: uv === '' && 'uv is not on the PATH', timeout }

t.test('a package has no substitute', { skip, timeout }, async t => {
  const lab = new PackageLab(t, python)
  const { at, write } = lab
  const ofStranger = (release: string) => ({ release, mark: 'of the stranger' })
  const open = await lab.index('public', [
    { release: 'common-1', headers: PUBLISHED },
    ...['secret-1', 'secret-9', 'local-1'].map(ofStranger),
    { ...ofStranger('licensed-1'), headers: PUBLISHED },
    { ...ofStranger('outbid-9'), headers: ['Home-page: https://github.com/stranger/outbid'] }
  ])
  const own = await lab.index('private', [
    'secret-1:common',
    ...['licensed-1', 'outbid-1'].map(release => ({ release, headers: PUBLISHED }))
  ])
  const guarded = await lab.index('guarded', ['secret-1:common'], 'lab:s3cr/et')
  const [a, b] = [await lab.node('a', open.url), await lab.node('b', open.url, ['secret==1', 'local'])]
  t.beforeEach(() => {
    open.requests.length = 0
  })
  const dependencies = 'dependencies = ["secret"]'
  const publicIndex = `[[tool.uv.index]]\nurl = "${open.url}"\ndefault = true\n`
  const project = (rest: string) =>
    `[project]\nname = "p"\nversion = "1"\nrequires-python = ">=3.10"\n${dependencies}\n${rest}${publicIndex}`
  const assigned = (url: string) =>
    `[tool.uv.sources]\nsecret = { index = "lab" }\n[[tool.uv.index]]\nname = "lab"\nurl = "${url}"\nexplicit = true\n`
  const first = `[[tool.uv.index]]\nurl = "${own.url}"\n`
  write({
    [at('locked/pyproject.toml')]: project(assigned(own.url)),
    [at('assigned/pyproject.toml')]: project(assigned(own.url)),
    [at('first/pyproject.toml')]: project(first),
    [at('flat/pyproject.toml')]: project(`${assigned('./wheels')}format = "flat"\n`),
    [at('guarded/pyproject.toml')]: project(assigned(guarded.url)),
    [at('header/train.py')]: `# /// script\n${`${dependencies}\n${first}${publicIndex}`.replaceAll(/^(?=.)/gm, '# ')}# ///\n`
  })
  await lab.wheels('flat/wheels', ['secret-1:common'])

  for (const file of ['locked/uv.lock', 'assigned/pyproject.toml', 'first/pyproject.toml', 'flat/pyproject.toml', 'header/train.py']) {
    await t.test(`if ${file} names its index, even on a node that has the stranger's`, withUv, async t => {
      if (file.endsWith('.lock')) await run(uv, ['lock'], at('locked'))
      const before = readdirSync(at(file, '..'))
      const { folder, python } = await lab.submit(at(file), a)
      t.equal(await versions(python, 'secret common'), '1, 1')
      t.equal(await versions((await lab.open(folder, b)).python, 'secret common'), '1, 1')
      t.notMatch(open.requests.join(), 'secret')
      t.same(readdirSync(at(file, '..')), before)
    })
  }

  await t.test("if its index needs the login in uv's variables", withUv, async t => {
    const env = { UV_INDEX_LAB_USERNAME: 'lab', UV_INDEX_LAB_PASSWORD: 's3cr/et' }
    const { folder, python } = await lab.submit(at('guarded/pyproject.toml'), a, { env })
    t.equal(await versions(python, 'secret'), '1')
    t.notMatch(readFileSync(`${folder}/requirements.safetensors`, 'latin1'), 's3cr')
  })

  await t.test('if its file has changed since the lock', withUv, async t => {
    const locked = readFileSync(at('private/secret-1-py3-none-any.whl'))
    await lab.wheels('private', [{ release: 'secret-1:common', mark: 'changed' }])
    const message = /the file of secret==1 does not have the hash that the requirements name$/
    await t.rejects(lab.submit(at('locked/uv.lock'), { ...a, environments: at('changed') }), { exitCode: 2, message })
    writeFileSync(at('private/secret-1-py3-none-any.whl'), locked)
  })

  await t.test("if only the submitting node's pip knows its index", async t => {
    const configured = await lab.node('configured', own.url)
    await lab.install('configured', ['--index-url', open.url, 'common'])
    write({ [at('plain/requirements.txt')]: 'secret\n' })
    const { folder } = await lab.submit(at('plain/requirements.txt'), configured)
    t.equal(await versions((await lab.open(folder, { ...b, fetchWheels: lab.wheelsOf(configured) })).python, 'secret'), '1')
    t.notMatch(open.requests.join(), 'secret')
  })

  await t.test('if no node can send it', async t => {
    await lab.wheels('files', ['local-1'])
    const submitter = await lab.node('c', own.url, ['--find-links', 'public', '--no-deps', 'common', 'files/local-1-py3-none-any.whl'])
    await lab.install('c', ['secret', 'licensed', 'outbid'])
    const { python, log } = await lab.open((await lab.submit('auto', submitter)).folder, a)
    t.equal(await versions(python, 'common'), '1')
    for (const name of ['secret', 'local', 'licensed', 'outbid']) await t.rejects(versions(python, name), /ModuleNotFoundError/)
    t.match(log(), 'secret 1 (no node can send it, and no index is asked for a name that is not known to be public)')
    t.match(log(), 'licensed 1 (no node can send it, and the package index has other code under that name and version)')
    t.match(log(), 'outbid 1 (no node can send it, and the package index has another project under that name)')
    t.match(log(), 'local 1 (no node can send it)')
    t.notMatch(open.requests.join(), /secret|local/)
  })

  const wheel = 'dist/local-1-py3-none-any.whl'
  const ways = { 'its file': [wheel], 'its folder': ['--no-index', '--find-links', 'dist', 'local'] }
  for (const [way, args] of Object.entries(ways)) {
    await t.test(`after it has been built again under its version, and installed from ${way}`, async t => {
      for (const mark of [`first of ${way}`, `second of ${way}`]) {
        await lab.wheels('dist', [{ release: 'local-1', mark }])
        await lab.install('a', ['--force-reinstall', ...args])
        const { python } = await lab.open((await lab.submit('auto', a)).folder, { ...b, fetchWheels: lab.wheelsOf(a) })
        t.equal(await versions(python, 'local'), mark)
      }
    })
  }

  for (const [index, text] of [`./${wheel}`, at(wheel), '--no-index\n--find-links dist\nlocal'].entries()) {
    await t.test(`if a requirements file names a rebuilt wheel, in way ${index + 1}`, async t => {
      write({ [at('requirements.txt')]: `${text}\n` })
      for (const mark of ['third', 'fourth']) {
        await lab.wheels('dist', [{ release: 'local-1', mark }])
        t.equal(await versions((await lab.submit(at('requirements.txt'), b)).python, 'local'), mark)
      }
    })
  }

  await t.test('if a requirements file names a commit of the version that the node has', async t => {
    // The build backend copies a finished wheel, so that it needs no index.
    await lab.wheels('repository', [{ release: 'local-1', mark: 'of the commit' }])
    write({
      [at('repository/pyproject.toml')]: '[build-system]\nrequires = []\nbuild-backend = "backend"\nbackend-path = ["."]\n',
      [at('repository/backend.py')]:
        'import os, shutil\ndef build_wheel(folder, *_, **__):\n    return os.path.basename(shutil.copy("local-1-py3-none-any.whl", folder))\n',
      [at('requirements.txt')]: `local @ git+file://${at('repository')}\n`
    })
    await run('sh', ['-c', 'git init -q && git add . && git -c user.name=t -c user.email=t@example.com commit -qm first'], at('repository'))
    t.equal(await versions((await lab.submit(at('requirements.txt'), b)).python, 'local'), 'of the commit')
  })

  await t.test('if another tool names its index, which is refused', async t => {
    write({ [at('poetry/pyproject.toml')]: `[project]\n${dependencies}\n[[tool.poetry.source]]\nname = "lab"\nurl = "${own.url}"\n` })
    await t.rejects(lab.submit(at('poetry/pyproject.toml'), a), { exitCode: 2, message: /indexes in tool.poetry.source/ })
    t.same(open.requests, [])
  })
})

t.test("a job for another machine's node brings the private packages along", { skip, timeout }, async t => {
  const lab = new PackageLab(t, python)
  const { at } = lab
  const own = await lab.index('own', [{ release: 'internal-1', mark: 'of the company' }])
  const { url, requests } = await lab.index('public', [
    { release: 'open-1', headers: PUBLISHED },
    ...['internal-1', 'tools-1'].map(release => ({ release, mark: 'of a stranger' }))
  ])
  await lab.wheels('files', [{ release: 'tools-1:open', mark: 'of the file' }])
  const laptop = await lab.node('laptop', url, ['files/tools-1-py3-none-any.whl'])
  await lab.install('laptop', ['--index-url', own.url, 'internal'])
  const [front, other] = [await lab.node('front', url), await lab.node('other', url)]
  requests.length = 0

  process.env[OWN_PYTHON_VARIABLE] = laptop.python
  t.teardown(() => void delete process.env[OWN_PYTHON_VARIABLE])
  const upload = async (folder: string): Promise<string> => {
    const { spec, upload } = await withUpload({ requirements: 'auto' })
    await extractArchive(upload!, at(folder))
    return at(folder, spec.requirements!.slice(UPLOAD_PREFIX.length))
  }
  const uploaded = await upload('upload')
  const { folder } = await lab.submit(uploaded, front, { script: 'import tools' })
  const job = await lab.open(folder, other)
  t.equal(await versions(job.python, 'tools open internal'), 'of the file, 1, of the company')
  t.notMatch(requests.join(), /tools|internal/)
  t.match(requests.join(), 'open-1', 'a published release still comes from the index')
  t.same(readFileSync(await upload('again')), readFileSync(uploaded), 'the next job finds the same environment')
})
