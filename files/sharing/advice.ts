const MISSING_MODEL =
  /\b(LocalEntryNotFoundError|OfflineModeIsEnabled)\b|couldn't connect to .* to load|Couldn't reach .* on the Hub|offline mode is enabled/i
/** The last two are what `from_pretrained` says about a folder that does not exist. */
const MISSING_FILE =
  /\bFileNotFoundError\b|No such file or directory|NO_SUCHFILE|[Ff]ile(name \S+)? does(n't| not) exist|Repo id must |is not a local folder/

export function isAboutMissingData(exception: string): boolean {
  return MISSING_MODEL.test(exception) || MISSING_FILE.test(exception)
}

/** Adds the remedy to the text of a script's exception if that is about missing data. */
export function withSharingAdvice(exception: string): string {
  const cause = exception.replace(/\.$/, '')
  if (MISSING_MODEL.test(exception)) {
    return (
      `${cause}; to send a model from your Hugging Face cache to the nodes, pass --share NAME ` +
      '(a job that shares one downloads nothing else without --env HF_HUB_OFFLINE=0)'
    )
  }
  return MISSING_FILE.test(exception) ? `${cause}; to send data from your machine to the nodes, pass --share PATH` : exception
}

/** Adds the remedy to the error of a node that cannot reach the `--data` which the submitting node has found. */
export function withShareDataAdvice(error: string): string {
  if (!/there is no file or folder|no file matches|move the data into a data root/.test(error)) return error
  return `${error.replace(/; check the (path|pattern)$/, '')}; to send the data from the submitting machine, pass --share-data`
}
