import { PassThrough } from 'node:stream'
import { text } from 'node:stream/consumers'
import t from 'tap'
import { maskArguments } from '../../../common/index.ts'
import { installerEnvironment, jobEnvironment } from '../../../jobs/python/node-variables.ts'
import { SecretMask } from '../../../jobs/python/secrets.ts'

t.test("a job gets none of the node's credentials, unless it brings a variable of that name", async t => {
  const names = 'HTTP_TOKEN METRICS_TOKEN TOKEN INVITE KEY TLS_KEY HTTP_CREDENTIALS WEBHDFS_TOKEN'
    .split(' ')
    .map(name => `GRADMESH_${name}`)
  const node = Object.fromEntries(
    [...names, 'AWS_SECRET_ACCESS_KEY', 'AWS_SESSION_TOKEN', 'AWS_REGION', 'PATH'].map(name => [name, 'node'])
  )
  t.strictSame(jobEnvironment({ AWS_SESSION_TOKEN: 'own' }, node), { AWS_REGION: 'node', PATH: 'node', AWS_SESSION_TOKEN: 'own' })
})

t.test('a member of a mesh gives a job what describes its machine, and a secret only if its owner has named it', async t => {
  const machine = {
    PATH: '/usr/bin:.',
    HF_HOME: '/scratch/hf',
    HF_TOKEN_PATH: '/run/token',
    WANDB_MODE: 'offline',
    CACHE_BYPASS: 'always',
    TOKENIZERS_PARALLELISM: 'false',
    MLFLOW_TRACKING_URI: 'http://tracker.test:5000',
    PYTORCH_CUDA_ALLOC_CONF: 'expandable_segments:True',
    NCCL_SOCKET_IFNAME: '=eth0',
    LC_ALL: 'C.UTF-8'
  }
  const logins = { PIP_INDEX_URL: 'https://lab:letmein@index.test/simple', https_proxy: 'http://ann:letmein@proxy.test' }
  const secrets = {
    WANDB_API_KEY: '0123456789abcdef'.repeat(2),
    MYSQL_PWD: 'letmein',
    SSHPASS: 'letmein',
    SLURM_JWT: 'letmein',
    NOTIFY: 'https://chat.test/services/T01/B02/x7Yq',
    SENTRY_DSN: 'https://0123abcd@errors.test/1',
    MY_SERVICE: 'Zm9vYmFyMTIzNDU2Nzg5MA',
    AZURE_STORAGE_CONNECTION_STRING: 'AccountName=a;AccountKey=Zm9v'
  }
  const node = { ...machine, ...logins, ...secrets, HF_TOKEN: 'shared', GRADMESH_PASS_ENV: 'HF_TOKEN' }
  t.strictSame(jobEnvironment({}, node), { ...machine, HF_TOKEN: 'shared' })
  t.strictSame(installerEnvironment({}, node), { ...machine, ...logins, HF_TOKEN: 'shared' })
  t.strictSame(jobEnvironment({}, secrets), secrets, "a command without a node runs its own user's code")
})

t.test('values that look like secrets are masked, and settings are not', async t => {
  const masked = (name: string, value: string, printed = value) => new SecretMask({ [name]: value }).text(printed)
  for (const name of 'HF_TOKEN WANDB_API_KEY db_password PGPASSWORD AWS_SECRET_ACCESS_KEY CLIENT_SECRET TOKEN2 DB_PASS'.split(' ')) {
    t.equal(masked(name, 'a.b*c(d'), '***', name)
  }
  t.equal(masked('INDEX_KEY', 'k3J9x7Qm2Lp0'), '***')
  t.equal(masked('SECRET_INDEX_KEY', 'letmein'), '***')
  t.equal(masked('HUB', `hf_${'a'.repeat(30)}`), '***')
  t.equal(masked('DATABASE_URL', 'postgres://ann:p@ss-w0rd@db/runs'), 'postgres://ann:***@db/runs')
  t.equal(masked('KEY', 'first line\nsecond line', "'first line\\nsecond line'"), "'***\\n***'")
  t.equal(masked('KEY', 'a"b/c d', `${JSON.stringify('a"b/c d')} ?key=a%22b%2Fc%20d`), '"***" ?key=***')
  const settings = {
    TOKENIZERS_PARALLELISM: 'false',
    EOS_TOKEN: '50256',
    SORT_KEY: 'length',
    TRAIN_LABEL_KEY: 'fine_label',
    PAD_TOKEN: '<pad>',
    MAX_TOKENS: '1000000',
    USE_AUTH: 'True',
    TOKEN_FILE: '/run/token'
  }
  for (const [name, value] of Object.entries({ ...settings, MONKEY: 'banana', COMMIT: 'ab12'.repeat(10) }))
    t.equal(masked(name, value), value)
})

t.test("the secrets among a script's arguments are masked, and its settings are not", async t => {
  const masked = (line: string) => maskArguments(line.split(' ')).join(' ')
  t.equal(
    masked('--hf-token abcd --lr 0.1 --db_password=-x1y wandb.key=0123456789abcdef'),
    '--hf-token *** --lr 0.1 --db_password=*** wandb.key=***'
  )
  t.equal(
    masked(`hf_${'a'.repeat(34)} --apiKey abcd= --db postgres://ann:word@db/runs`),
    '*** --apiKey *** --db postgres://ann:***@db/runs'
  )
  const settings = '--pad_token <pad> --metric_key eval_accuracy_top5 --token --epochs 3 --token_file /run/token --max_tokens 100000000000'
  t.equal(masked(settings), settings)
  t.equal(new SecretMask({}, ['--token', 'abcd']).text("Namespace(token='abcd')"), "Namespace(token='***')")
})

t.test('a stream is masked wherever it is cut', async t => {
  const mask = new SecretMask({ A_TOKEN: 'sécret', B_TOKEN: 'sécret-longer' })
  const input = Buffer.from('😀 one sécret-longer, 😀😀😀😀😀😀😀😀😀😀 two\nsécretsécret séc')
  for (let size = 1; size <= input.length; size++) {
    const source = new PassThrough()
    const output = text(mask.stream(source))
    for (let at = 0; at < input.length; at += size) {
      source.write(input.subarray(at, at + size))
      await new Promise(setImmediate)
    }
    source.end()
    t.equal(await output, '😀 one ***, 😀😀😀😀😀😀😀😀😀😀 two\n****** séc')
  }
})
