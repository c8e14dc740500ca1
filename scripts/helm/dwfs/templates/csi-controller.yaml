{{- if .Values.csi.enabled }}
apiVersion: apps/v1
kind: Deployment
{{ include "dwfs.metadata" (list . "controller") }}
spec:
  replicas: 1  # the controller orders the operations on a volume in memory
  strategy: {type: Recreate}
  selector:
    matchLabels: {{ include "dwfs.labels" (list . "controller") }}
  template:
    metadata:
      labels: {{ include "dwfs.labels" (list . "controller") }}
    spec:
      serviceAccountName: {{ .Release.Name }}-controller
      enableServiceLinks: false
      imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
      nodeSelector: {{ toJson .Values.csi.nodeSelector }}
      securityContext: {runAsNonRoot: true, runAsUser: 7420, runAsGroup: 7420, fsGroup: 7420}
      containers:
        - name: controller
          image: {{ include "dwfs.image" . }}
          args:
            - csi
            - controller
            - --token-lifetime={{ .Values.csi.tokenLifetime }}
            {{- include "dwfs.driverArguments" . | nindent 12 }}
          env:
            - {name: CSI_ENDPOINT, value: "unix:///csi/csi.sock"}
          {{- include "dwfs.probes" "csi" | nindent 10 }}
          {{ include "dwfs.unprivileged" . }}
          resources: {{ toJson .Values.csi.resources }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: access, mountPath: /etc/dwfs/access, readOnly: true}
        {{- range $name, $option := dict "provisioner" "--worker-threads=8" "resizer" "--handle-volume-inuse-error=false" }}
        - name: {{ $name }}
          image: {{ include "dwfs.sidecar" (list $ $name) }}
          args: [--csi-address=/csi/csi.sock, --timeout=150s, --leader-election, {{ $option }}]
          {{ include "dwfs.unprivileged" $ }}
          resources: {{ toJson $.Values.csi.resources }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
        {{- end }}
      volumes:
        - {name: socket, emptyDir: {}}
        {{- include "dwfs.accessVolume" (list . "controller") | nindent 8 }}
{{- end }}
