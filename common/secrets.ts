/** Recognizes secrets in variables, arguments and files. Everything that sends or shows a job uses these rules. */

export const MASK = '***'

const SECRET_NAME =
  /(TOKEN|SECRETS?|PASSWORD|PASSWD|PASSPHRASE|CREDENTIALS?|APIKEY|WEBHOOK|_PWD?|(^|_)(KEY|PASS|PAT|AUTH|AUTHORIZATION|COOKIE|INVITE|JWT))(_|\d*$)/i
/** A variable such as `TOKEN_FILE` or `SSH_AUTH_SOCK` only says where a secret is. */
const LOCATION_NAME = /_(FILE|PATH|DIR|SOCK|LOCATION)$/i
/** The keys of Hugging Face, OpenAI, GitHub, GitLab, Slack and AWS, and JSON Web Tokens. */
const SERVICE_TOKEN = /hf_[A-Za-z0-9]{20,}|(sk-|gh[pousr]_|github_pat_|glpat-|xox[a-z]-|AKIA|ASIA)[\w-]{16,}|eyJ[\w-]+\.[\w-]+\.[\w-]+/
/** The invites and the tokens of a mesh. */
const MESH_TOKEN = /gm[12][\w-]{60,}|(user1|actors[12])\.[\w.-]{20,}/
const TOKEN = new RegExp(`^(${SERVICE_TOKEN.source}|${MESH_TOKEN.source})$`)
/** A mesh's shared key, and private keys in the formats of PEM, OpenPGP, PuTTY and age. Code that only names a header has no key after it. */
const PRIVATE_KEY =
  /gradmesh-key-\d+:[\w-]{43}|PRIVATE KEY( BLOCK)?-----(\s|\\[nr]|[\w-]+: [^\n]*\n)+[A-Za-z0-9+/]{40}|^PuTTY-User-Key-File-\d|AGE-SECRET-KEY-1[A-Z0-9]{58}/
const URL_PASSWORD = /:\/\/[^\s/:@]*:([^\s/]+)@/g
/** A value such as `1`, `true` or `50256` is a setting rather than a secret, whatever its name. */
const SETTING = /^(.{0,3}|\d{1,5}|true|false|none|null|auto)$/is

export function isSetting(value: string): boolean {
  return SETTING.test(value)
}

/** Returns the parts of a variable's value that look like secrets. */
export function secretsIn(name: string, value: string): string[] {
  const isSecret = (SECRET_NAME.test(name) && !LOCATION_NAME.test(name)) || isToken(value) || hasPrivateKey(value)
  return [...(isSecret ? [value] : []), ...Array.from(value.matchAll(URL_PASSWORD), ([, password]) => password!)].filter(
    secret => !isSetting(secret)
  )
}

/** Whether a text has the format of a well-known service's token. */
export function isToken(text: string): boolean {
  return TOKEN.test(text)
}

export function hasPrivateKey(text: string): boolean {
  return PRIVATE_KEY.test(text)
}
