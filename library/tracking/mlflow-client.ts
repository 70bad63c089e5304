import { openAsBlob } from 'node:fs'
import { GradmeshError, InvalidParametersError } from '../../common/index.ts'

const REQUEST_TIMEOUT_MS = 10_000
/** An upload gets more time, as if the link carried 1 MB per second. */
const UPLOAD_BYTES_PER_MS = 1000

/** A request that the server answered with an error. */
export class MlflowRefusal extends GradmeshError {
  readonly status: number
  /** MLflow's name for the error, such as `RESOURCE_DOES_NOT_EXIST`. */
  readonly errorCode: string | undefined

  constructor(status: number, body: string) {
    const { error_code, message } = parseError(body)
    const advice = status === 401 || status === 403 ? ' (check MLFLOW_TRACKING_TOKEN, or MLFLOW_TRACKING_USERNAME and its password)' : ''
    super(`HTTP ${status}${message === undefined ? '' : `, ${String(message).replace(/\s+/g, ' ').slice(0, 300)}`}${advice}`)
    this.status = status
    this.errorCode = error_code
  }
}

function parseError(body: string): { error_code?: string; message?: string } {
  try {
    return JSON.parse(body) ?? {}
  } catch {
    // A proxy or another kind of server answers with HTML, and then the status is all that is worth showing.
    return {}
  }
}

/** @throws InvalidParametersError if `--mlflow` is not a usable URL, or the job will not be followed */
export function checkMlflow({ mlflow, detach }: { mlflow?: string; detach?: boolean }): void {
  if (mlflow === undefined) return
  const url = URL.parse(mlflow)
  if (url !== null && (url.username !== '' || url.password !== '')) {
    throw new InvalidParametersError('--mlflow must not contain credentials; set MLFLOW_TRACKING_USERNAME and MLFLOW_TRACKING_PASSWORD')
  }
  if (url === null || !/^https?:$/.test(url.protocol) || url.search !== '' || url.hash !== '') {
    throw new InvalidParametersError(`--mlflow takes the URL of a tracking server, such as http://localhost:5000, not '${mlflow}'`)
  }
  if (detach) throw new InvalidParametersError('--mlflow must follow the job to log it; omit --detach')
}

/** Calls MLflow's REST API, with the credentials in MLflow's environment variables. Every request has a time limit. */
export class MlflowClient {
  readonly url: string
  readonly #authorization: Record<string, string> = {}
  readonly #signal: AbortSignal

  constructor(url: string, env: NodeJS.ProcessEnv, signal: AbortSignal) {
    this.url = url.replace(/\/+$/, '')
    this.#signal = signal
    const { MLFLOW_TRACKING_USERNAME: user, MLFLOW_TRACKING_PASSWORD: password, MLFLOW_TRACKING_TOKEN: token } = env
    if (user && password) this.#authorization.authorization = `Basic ${Buffer.from(`${user}:${password}`).toString('base64')}`
    // Encoding stray characters keeps the token out of the message with which fetch would refuse the header.
    else if (token) this.#authorization.authorization = `Bearer ${token.trim().replace(/[^ -~]/gu, encodeURIComponent)}`
  }

  get<T>(route: string, query: Record<string, string>): Promise<T> {
    return this.#request('GET', `mlflow/${route}?${new URLSearchParams(query)}`)
  }

  post<T>(route: string, body: object): Promise<T> {
    return this.#request('POST', `mlflow/${route}`, new Blob([JSON.stringify(body)], { type: 'application/json' }))
  }

  /** Uploads a file through the server. @param root - the run's `artifact_uri` */
  async upload(root: string, name: string, file: string): Promise<void> {
    const path = /^mlflow-artifacts:(?:\/\/[^/]*)?\/(.*)$/.exec(root)?.[1]
    if (path === undefined)
      throw new GradmeshError(`it stores artifacts at ${root} and does not accept uploads; start it with --serve-artifacts`)
    await this.#request('PUT', `mlflow-artifacts/artifacts/${path}/${name}`, await openAsBlob(file))
  }

  async #request<T>(method: string, route: string, body?: Blob): Promise<T> {
    const timeout = AbortSignal.timeout(REQUEST_TIMEOUT_MS + Math.ceil((body?.size ?? 0) / UPLOAD_BYTES_PER_MS))
    const signal = AbortSignal.any([this.#signal, timeout])
    // Following a redirect would make fetch keep a copy of the whole upload in memory.
    const response = await fetch(`${this.url}/api/2.0/${route}`, { method, headers: this.#authorization, body, signal, redirect: 'error' })
    const text = await response.text()
    if (!response.ok) throw new MlflowRefusal(response.status, text)
    if (!text.startsWith('{')) throw new GradmeshError('its answer is not that of an MLflow server')
    return JSON.parse(text)
  }
}
