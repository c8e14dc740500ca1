{{- $csi := .Values.csi }}
{{- if $csi.enabled }}
apiVersion: apps/v1
kind: DaemonSet
{{ include "dwfs.metadata" (list . "node") }}
spec:
  selector:
    matchLabels: {{ include "dwfs.labels" (list . "node") }}
  template:
    metadata:
      labels: {{ include "dwfs.labels" (list . "node") }}
    spec:
      {{- include "dwfs.onEveryHost" . | nindent 6 }}
      containers:
        - name: node
          image: {{ include "dwfs.image" . }}
          args:
            - csi
            - node
            - --node-id=$(NODE_NAME)
            - --server={{ include "dwfs.servers" . }}
            - --state-dir=/run/dwfs/{{ $csi.driverName }}
            {{- include "dwfs.driverArguments" . | nindent 12 }}
          env:
            - {name: CSI_ENDPOINT, value: "unix:///csi/csi.sock"}
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
          {{- include "dwfs.probes" "csi" | nindent 10 }}
          securityContext: {privileged: true}
          resources: {{ toJson $csi.resources }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: state, mountPath: /run/dwfs}
            - {name: kubelet, mountPath: {{ $csi.kubeletDir }}, mountPropagation: Bidirectional}
            - {name: access, mountPath: /etc/dwfs/access, readOnly: true}
        - name: registrar
          image: {{ include "dwfs.sidecar" (list . "registrar") }}
          args:
            - --csi-address=/csi/csi.sock
            - --kubelet-registration-path={{ $csi.kubeletDir }}/plugins/{{ $csi.driverName }}/csi.sock
          {{ include "dwfs.unprivileged" . }}
          resources: {{ toJson $csi.resources }}
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: registration, mountPath: /registration}
      volumes:
        - name: socket
          hostPath: {path: {{ $csi.kubeletDir }}/plugins/{{ $csi.driverName }}, type: DirectoryOrCreate}
        - name: registration
          hostPath: {path: {{ $csi.kubeletDir }}/plugins_registry, type: Directory}
        - name: kubelet
          hostPath: {path: {{ $csi.kubeletDir }}, type: Directory}
        - name: state
          hostPath: {path: /run/dwfs, type: DirectoryOrCreate}
        {{- include "dwfs.accessVolume" (list . "node") | nindent 8 }}
{{- end }}
