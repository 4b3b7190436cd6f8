covey: 6
controller: certs
classes:
  Certificate:
    version: 2
    summary: A certificate file. If the file holds a chain, the attributes describe its first certificate.
    key: [Path]
    attributes:
      Path:        {type: string, kind: persistent, summary: Absolute path of the file.}
      Subject:     {type: string, kind: persistent, summary: Distinguished name of the subject.}
      NotAfter:    {type: timestamp, kind: persistent, summary: End of the validity period.}
      NotBefore:   {type: timestamp, kind: persistent, summary: Start of the validity period.}
      Issuer:      {type: string, kind: persistent, summary: Distinguished name of the issuer.}
      Names:       {type: [string], kind: persistent, summary: DNS names and IP addresses that it is valid for.}
      Fingerprint: {type: string, kind: persistent, summary: SHA-256 digest in hexadecimal.}
      PublicKey:
        type: record
        kind: persistent
        summary: The subject's key.
        fields:
          Algorithm: {type: string, enum: [rsa, ec, ed25519, other], summary: Key algorithm.}
          Bits:      {type: uint32, unit: bit, optional: true, summary: Size of an RSA or elliptic-curve key.}
      RenewBefore:
        type: duration
        kind: persistent
        writable: true
        min: 1h
        max: 365d
        default: 30d
        summary: How long before NotAfter the state becomes due.
      Labels:      {type: map, values: string, kind: persistent, writable: true, default: {}, summary: Your own labels.}
      State:       {type: string, kind: dynamic, enum: [future, valid, due, expired], summary: Validity now.}
      Remaining:   {type: duration, kind: dynamic, summary: Time until NotAfter; negative once expired.}
    actions:
      CheckServed:
        summary: Check that TLS servers present this certificate, for example after a renewal.
        arguments:
          Endpoints: {type: [string], summary: 'The servers, each as HOST:PORT.'}
          Wait:      {type: duration, min: 0s, max: 50m, default: 0s, summary: How long to retry those that do not.}
        result:
          Endpoints:
            type: map
            values: {type: string, enum: [current, different, unreachable]}
            summary: What each server presented last.
        deadline: 1h
    discover: {every: 1h}
    poll: {every: 10m}
