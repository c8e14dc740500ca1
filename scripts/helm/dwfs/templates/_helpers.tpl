{{- define "dwfs.image" -}}
{{ required "image is required; build one with scripts/build_image" .Values.image | quote }}
{{- end }}

{{/* Takes the context and a sidecar's key. */}}
{{- define "dwfs.sidecar" -}}
{{- $sidecars := (first .).Values.csi.sidecars -}}
{{ printf "%s/%s" (required "csi.sidecars.registry is required" $sidecars.registry) (get $sidecars (last .)) | quote }}
{{- end }}

{{/* Takes the context and a component. There is no version label, which would replace pods needlessly. */}}
{{- define "dwfs.labels" -}}
{{ dict "app.kubernetes.io/name" "dwfs" "app.kubernetes.io/instance" (first .).Release.Name "app.kubernetes.io/component" (last .) | toJson }}
{{- end }}

{{/* Takes the context and a component. */}}
{{- define "dwfs.metadata" -}}
metadata:
  name: {{ (first .).Release.Name }}-{{ last . }}
  namespace: {{ (first .).Release.Namespace | quote }}
  labels: {{ include "dwfs.labels" . }}
{{- end }}

{{- define "dwfs.domain" -}}
{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end }}

{{- define "dwfs.servers" -}}
{{- if eq .Values.server.mode "none" -}}
{{ join "," .Values.csi.servers | required "csi.servers is required with server.mode none" }}
{{- else -}}
{{- range $number := until (int .Values.server.replicas) -}}
{{ if $number }},{{ end }}{{ $.Release.Name }}-server-{{ $number }}.{{ $.Release.Name }}-server.{{ include "dwfs.domain" $ }}:7420
{{- end -}}
{{- end -}}
{{- end }}

{{- define "dwfs.caSecret" -}}
{{- if or (eq .Values.server.mode "none") .Values.server.tlsSecret -}}
{{ .Values.csi.caSecret }}
{{- else -}}
{{ .Release.Name }}-ca
{{- end -}}
{{- end }}

{{- define "dwfs.unprivileged" -}}
securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}, seccompProfile: {type: RuntimeDefault}}
{{- end }}

{{/* Takes a role of the image. */}}
{{- define "dwfs.readiness" -}}
readinessProbe:
  exec: {command: [dwfs-container, probe, {{ . }}, ready]}
  periodSeconds: 15
  timeoutSeconds: 15
{{- end }}

{{- define "dwfs.probes" -}}
startupProbe:
  exec: {command: [dwfs-container, probe, {{ . }}, live]}
  periodSeconds: 5
  timeoutSeconds: 15
  failureThreshold: 360
livenessProbe:
  exec: {command: [dwfs-container, probe, {{ . }}, live]}
  periodSeconds: 30
  timeoutSeconds: 15
  failureThreshold: 5
{{ include "dwfs.readiness" . }}
{{- end }}

{{/* The arguments that the controller and the node service share. */}}
{{- define "dwfs.driverArguments" -}}
- --driver-name={{ .Values.csi.driverName }}
- --root={{ .Values.csi.root }}
- --token-file=/etc/dwfs/access/token
{{- if eq .Values.server.mode "none" }}
- --gateway={{ required "csi.gateway is required with server.mode none" .Values.csi.gateway }}
{{- else }}
- --gateway=https://{{ .Release.Name }}-gateway.{{ include "dwfs.domain" . }}:7480
{{- end }}
{{- if include "dwfs.caSecret" . }}
- --ca-file=/etc/dwfs/access/ca.crt
{{- end }}
{{- end }}

{{/* Takes the context and a role of the driver. */}}
{{- define "dwfs.accessVolume" -}}
- name: access
  projected:
    defaultMode: 0400
    sources:
      - secret:
          name: {{ get (first .).Values.csi.tokenSecrets (last .) | quote }}
          items: [{key: token, path: token}]
      {{- with include "dwfs.caSecret" (first .) }}
      - secret:
          name: {{ quote . }}
          items: [{key: ca.crt, path: ca.crt}]
      {{- end }}
{{- end }}

{{/* The pod settings that the node service and the mounter share. */}}
{{- define "dwfs.onEveryHost" -}}
priorityClassName: system-node-critical
automountServiceAccountToken: false
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
nodeSelector: {{ toJson .Values.csi.nodeSelector }}
tolerations: {{ toJson .Values.csi.tolerations }}
{{- end }}
