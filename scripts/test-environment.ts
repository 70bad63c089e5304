// Keeps the settings of a person's shell, and their own nodes and logins, away from the tests.
import { mkdtempSync, rmSync } from 'node:fs'
import { tmpdir } from 'node:os'
import { join } from 'node:path'

/** The runner does not load the code that it tests, so test/cli/reference.test.ts compares this list with the command. */
export const JOIN_FLAGS =
  `allow-data allow-grants allow-host allow-origin allow-plugins allow-requirements announce behind-nat bulk-ports config
  cpus data-root detach engine-module fabric gpus hand-over http http-host invite key label leave-after-idle listen log-level max-upload mdns new-mesh
  pass-env peer python relay relay-bandwidth relay-connections slurm slurm-job state-dir stop threads tls tls-cert
  tls-key trust-state trusted-network warm-start`.split(/\s+/)

/** The variables that change what `mesh` or the frameworks do, besides the flags of `mesh join`. */
const SETTINGS = [
  /^GRADMESH_(\w*TOKEN|CACHE_SIZE|COMMAND|DEBUG|DECODE_WORKERS|FINGERPRINT|HTTP_CREDENTIALS|JOIN_PYTHON|OWNER|RANKS)$/,
  /^(SLURM|ACCELERATE|MLFLOW_TRACKING|MLFLOW_EXPERIMENT)_/,
  /^AWS_(?!EC2_METADATA_DISABLED$)/,
  /^(RANK|LOCAL_RANK|WORLD_SIZE|MASTER_ADDR|MASTER_PORT|HADOOP_CONF_DIR|FORCE_COLOR|PYTEST_ADDOPTS|PYTHONWARNINGS|PYTHONOPTIMIZE)$/
]

/** Changes the environment of this process, which the tests inherit. */
export function isolateEnvironment(): void {
  const ofNodes = variablesOfJoin()
  for (const name of Object.keys(process.env)) {
    if (ofNodes.includes(name) || SETTINGS.some(pattern => pattern.test(name))) delete process.env[name]
  }
  const state = mkdtempSync(join(tmpdir(), 'gm-state-'))
  process.on('exit', () => rmSync(state, { recursive: true, force: true, maxRetries: 10 }))
  process.env['XDG_STATE_HOME'] = state
  // An installed plug-in could reorder the tests or start threads, and the tests that fork allow neither.
  process.env['PYTEST_DISABLE_PLUGIN_AUTOLOAD'] = '1'
}

function variablesOfJoin(): string[] {
  // GRADMESH_PYTHON names the interpreter of the tests.
  return JOIN_FLAGS.filter(flag => flag !== 'python').map(flag => `GRADMESH_${flag.toUpperCase().replaceAll('-', '_')}`)
}
