{{- /* Generated once. An upgrade keeps the stored values. */ -}}
{{- if and (eq .Values.server.mode "cluster") (not .Values.server.clusterSecret) }}
apiVersion: v1
kind: Secret
{{ include "dwfs.metadata" (list . "cluster") }}
{{- $stored := lookup "v1" "Secret" .Release.Namespace (printf "%s-cluster" .Release.Name) }}
data: {{ $stored.data | default (dict "secret" (randAlphaNum 48 | b64enc)) | toJson }}
{{- end }}
{{- if and (ne .Values.server.mode "none") (not .Values.server.tlsSecret) }}
{{- $tls := (lookup "v1" "Secret" .Release.Namespace (printf "%s-tls" .Release.Name)).data }}
{{- if not $tls }}
{{- $service := printf "%s-gateway" .Release.Name }}
{{- $names := list $service (printf "%s.%s.svc" $service .Release.Namespace) (printf "%s.%s" $service (include "dwfs.domain" .)) "localhost" }}
{{- $authority := genCA "dwfs gateway authority" 3650 }}
{{- $issued := genSignedCert $service nil $names 3650 $authority }}
{{- $tls = dict "ca.crt" (b64enc $authority.Cert) "tls.crt" (b64enc $issued.Cert) "tls.key" (b64enc $issued.Key) }}
{{- end }}
---
apiVersion: v1
kind: Secret
{{ include "dwfs.metadata" (list . "tls") }}
type: kubernetes.io/tls
data: {{ toJson $tls }}
---
# A separate secret, so that the kubelets of the driver's hosts cannot read the key.
apiVersion: v1
kind: Secret
{{ include "dwfs.metadata" (list . "ca") }}
data: {{ pick $tls "ca.crt" | toJson }}
{{- end }}
