# Clients connect to http://rsc:8080.
apiVersion: v1
kind: Service
metadata:
  name: rsc
  labels:
    app.kubernetes.io/component: coordinator
spec:
  ports:
    - name: http
      port: 8080
      targetPort: http
