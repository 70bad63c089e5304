// starts processes
import { execFileSync, spawnSync } from 'node:child_process'
import { generateKeyPairSync } from 'node:crypto'
import { appendFileSync } from 'node:fs'
import { join } from 'node:path'
import t from 'tap'
import { listProject, surveyProject } from '../../../files/projects/index.ts'
import { listShared } from '../../../files/sharing/listing.ts'
import { newKey } from '../../../mesh/admission/key-file.ts'

const skip = spawnSync('git', ['--version']).status === 0 ? false : 'it needs Git'
const filesOf = async (folder: string) => (await listProject(folder)).flatMap(({ type, path }) => (type === 'file' ? path : [])).sort()
const git = (cwd: string, ...args: string[]) => execFileSync('git', args, { cwd, encoding: 'utf8', stdio: 'pipe' })
const empty = (...names: string[]) => Object.fromEntries(names.map(name => [name, '']))
delete process.env['XDG_CONFIG_HOME']

t.test('a project has the files that Git does not ignore, by any of its rules', { skip }, async t => {
  const files = empty('train.py', 'clinical_trial.csv', 'kept.csv', 'notes.txt', 'account.json', 'other.json', 'UPPER.CSV')
  const root = t.testdir({
    home: { '.config': { git: { ignore: 'account.json\n' } }, rules: 'other.json\n' },
    repository: { '.gitignore': '*.csv\nscratch/\ndata/\n', ...files, data: empty('README', 'x'), scratch: { first: files } }
  })
  process.env['HOME'] = join(root, 'home')
  const repository = join(root, 'repository')
  git(repository, 'init')
  git(repository, 'add', '--force', 'kept.csv', 'data/README')
  appendFileSync(join(repository, '.git/info/exclude'), 'notes.txt\n')
  const listedByGit = () => git(repository, 'ls-files', '-co', '--exclude-standard').trim().split('\n').sort()
  t.same(await filesOf(repository), listedByGit())
  t.same(await filesOf(join(repository, 'scratch/first')), ['UPPER.CSV', 'other.json', 'train.py'], 'the rules hold in an ignored folder')
  git(repository, 'config', '--file', join(root, 'home/.gitconfig'), 'core.excludesFile', '~/rules')
  git(repository, 'config', 'core.ignoreCase', 'true')
  t.same(await filesOf(repository), listedByGit())
  t.same(listedByGit(), ['.gitignore', 'account.json', 'data/README', 'kept.csv', 'train.py'])
})

t.test('a repository inside a project has its own rules, which .meshignore overrides', { skip }, async t => {
  const root = t.testdir({
    library: { '.meshignore': '!wanted.txt\ntracked.md', ...empty('a.py', 'notes.txt', 'wanted.txt', 'tracked.md') }
  })
  git(join(root, 'library'), 'init')
  git(join(root, 'library'), 'add', 'tracked.md')
  appendFileSync(join(root, 'library/.git/info/exclude'), '*.txt\n*.md\n')
  t.same(await filesOf(root), ['library/.meshignore', 'library/a.py', 'library/wanted.txt'])
})

t.test('keys and tokens travel neither with a project nor with --share, whatever their names', async t => {
  const { privateKey, publicKey } = generateKeyPairSync('rsa', { modulusLength: 1024 })
  const pem = String(privateKey.export({ type: 'pkcs8', format: 'pem' }))
  const secrets = {
    'cluster.txt': newKey(),
    'windows.txt': Buffer.from(`\ufeff${newKey()}`, 'utf16le'),
    deploy: pem,
    'locked.pem': String(privateKey.export({ type: 'pkcs1', format: 'pem', cipher: 'aes-128-cbc', passphrase: 'word' })),
    'project-1234.json': JSON.stringify({ type: 'service_account', private_key: pem }),
    'hub.txt': `hf_${'x'.repeat(34)}\n`,
    '.git-credentials': 'https://ann:word@git.test\n',
    '.pypirc': '',
    'secrets.toml': 'password = "word"',
    'nohup.out': `trains on cpu\njoin from elsewhere, within 24 hours: mesh join --invite gm2${'x'.repeat(150)}\n`
  }
  const others = {
    'public.pem': String(publicKey.export({ type: 'spki', format: 'pem' })),
    'README.md': 'The file begins with -----BEGIN PRIVATE KEY----- or gradmesh-key-1:',
    'name.txt': 'hf_model_name_of_this_run',
    'join.sh': 'mesh join --invite gm2...',
    'answers.key': 'a b c'
  }
  const folder = join(t.testdir({ project: { ...secrets, ...others } }), 'project')
  const expected = Object.keys(others).sort()
  t.same(await filesOf(folder), expected)
  t.match((await surveyProject(folder)).summary, /without the secrets in cluster.txt, deploy/)
  t.same((await listShared(folder)).files.map(({ name }) => name.slice('project/'.length)).sort(), expected)
})

t.test('the home folder is no project, and neither is a folder above it', async t => {
  const root = t.testdir({ home: { 'train.py': '', project: { 'train.py': '' } }, link: t.fixture('symlink', 'home') })
  process.env['HOME'] = join(root, 'home')
  for (const folder of ['home', 'link', '.']) await t.rejects(listProject(join(root, folder)), /would send your home folder/)
  t.same(await filesOf(join(root, 'home/project')), ['train.py'])
})
