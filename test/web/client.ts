import { request } from 'node:http'
import { text } from 'node:stream/consumers'
import type { HttpServer } from '../../web/index.ts'

export interface Call {
  method?: string
  /** A string is sent unchanged, and any other value as JSON. */
  body?: unknown
  /** An empty value removes a header. */
  headers?: Record<string, string>
}

/** Sends a request with the server's token. Unlike `fetch`, it can set any header. */
export function call({ url, token }: Pick<HttpServer, 'url' | 'token'>, path: string, { method, body, headers }: Call = {}) {
  const all = Object.entries({ authorization: `Bearer ${token}`, ...headers }).filter(([, value]) => value !== '')
  const options = { method: method ?? (body === undefined ? 'GET' : 'POST'), headers: Object.fromEntries(all), agent: false }
  return new Promise<{ status: number; headers: Record<string, any>; text: string; json: any }>((resolve, reject) => {
    request(url + path, options, response => {
      const { statusCode: status = 0, headers } = response
      const isJson = headers['content-type']?.startsWith('application/json')
      text(response).then(text => resolve({ status, headers, text, json: isJson && text !== '' ? JSON.parse(text) : undefined }), reject)
    })
      .on('error', reject)
      .end(typeof body === 'string' ? body : JSON.stringify(body))
  })
}
